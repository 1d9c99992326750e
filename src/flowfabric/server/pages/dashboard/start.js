// Starting a run from a form: the task's arguments, filled from its latest run, or from the one to run again.

import { describeRun, listRuns, listWorkers, readInput, readTask, startRun } from "./api.js";
import { now } from "./clock.js";
import { h } from "./dom.js";
import { inputFields, inputFrom, problemOf } from "./form.js";
import { payloadOf, randomKey, short } from "./format.js";
import { choice, empty, heading, locked, tagList } from "./parts.js";
import { go, to } from "./route.js";
import { tagsFor } from "./shown.js";
import { readAbouts, tasksOf } from "./tasks.js";
import { TITLES } from "./words.js";

const WHEN = [[0, "Now"], [300, "In 5 minutes"], [3600, "In an hour"], [86400, "Tomorrow at this time"]];

/** The queue and limits of a run. Retries and time limits come from the task as it is now. */
function optionsOf({ lane, priority, fairness_key, weight, policy }) {
  const { quota_ids, budget_ids, estimate, passed_on, routing_requirements } = policy;
  return { lane, priority, fairness_key, weight: fairness_key ? weight : undefined, policy: { quota_ids, budget_ids, estimate, passed_on, routing_requirements } };
}

function optionsText({ lane, priority, fairness_key, policy }) {
  const limits = ["quota", "budget"].flatMap((limit) => [policy, policy.passed_on].flatMap((each) => each?.[`${limit}_ids`] ?? []).map((name) => `${limit} ${name}`));
  const required = (policy.routing_requirements?.required_capabilities ?? []).map((name) => `requires ${name}`);
  return [`queue ${lane}`, priority && `priority ${priority}`, fairness_key && `fairness key ${fairness_key}`, ...limits, ...required].filter(Boolean).join(", ");
}

async function load({ query, signal, memory }) {
  const { from, namespace } = query;
  const [workers, original, run] = await Promise.all([listWorkers(namespace, signal), from && readInput(from, signal), from && describeRun(from, signal)]);
  const kind = query.kind ?? original?.kind ?? "";
  const latest = kind && !original ? (await listRuns({ kind, namespace }, 1, signal)).runs[0] : null;
  const example = original || (latest && (await readInput(latest.execution_id, signal)));
  const kinds = tasksOf(workers);
  return {
    kind, kinds,
    input: example ? payloadOf(example, "input") : undefined,
    task: kinds.includes(kind) ? await readTask(kind, namespace, signal) : null,
    abouts: kind ? null : await readAbouts(kinds, namespace, memory, signal),
    options: run && optionsOf(run),
    source: from ?? latest?.execution_id,
    // A worker that names no tasks takes any.
    isRun: kinds.includes(kind) || workers.some((worker) => worker.alive && !worker.kinds.length),
    tags: tagsFor(null, null, original?.tags ?? {}),
  };
}

async function send(event, data, page) {
  event.preventDefault();
  const { elements } = event.target;
  const { memory, query } = page;
  // A newly typed task gets its fields first.
  if (elements.kind.value.trim() !== data.kind) return;
  const delay = Number(elements.delay.value);
  try {
    const input = inputFrom(event.target);
    const made = await startRun({
      ...(elements.same_options?.checked && data.options),
      kind: data.kind,
      namespace: query.namespace,
      input,
      tags: tagsFor(data.task, input, data.tags),
      creator: "dashboard",
      // A second click is the same run: the key stays until it stands for another input.
      idempotency_key: (memory.key ??= randomKey()),
      delay_until_ms: delay ? now() + delay * 1_000 : undefined,
    });
    go(to("runs", made.execution_id));
  } catch (error) {
    if (error.code === "idempotency_conflict") memory.key = undefined;
    memory.problem = problemOf(error);
    page.draw();
  }
}

const fields = (data, page) => [
  data.task?.about && h("p.about", { dir: "auto" }, data.task.about),
  !data.isRun && h("p.notice", `No worker runs ${data.kind} now: it would wait until one does.`),
  inputFields(data, page),
  h("div.field", h("label", { for: "delay" }, "When"), choice(WHEN, { id: "delay", name: "delay" })),
  data.options && h("label.check", h("input", { type: "checkbox", name: "same_options", checked: true }), h("bdi", `As before: ${optionsText(data.options)}`)),
  Object.keys(data.tags).length > 0 && h("div.field", h("span.label", "Tags"), tagList(data.tags)),
  page.memory.problem && h("p.notice.bad", { role: "alert" }, page.memory.problem),
  h("div.actions", h("button.main", "Start")),
];

function tasks({ kinds, abouts }, namespace) {
  if (!kinds.length) return empty("No worker names a task", "Start one with ", h("code", "flowfabric worker app.py"), ", or write the name of a task that will be run later.");
  return h("ul.tasks", kinds.map((kind) => h("li", { key: kind }, h("a", { href: to("start", "", { kind, namespace }) }, h("bdi", kind)), h("small", { dir: "auto" }, abouts.get(kind)))));
}

function draw(data, page) {
  const { from, namespace } = page.query;
  const choose = (event) => go(to("start", "", { kind: event.target.value.trim(), namespace }));
  const isEditable = !(data.input instanceof Blob);
  return [
    heading(from ? "Edit and run again" : TITLES.start,
      data.source && ["Filled with the input of ", h("a", { href: to("runs", data.source) }, short(data.source)), from ? ", which stays as it is." : ", the latest run."]),
    h("form.start", { onsubmit: (event) => send(event, data, page) },
      h("div.field", h("label", { for: "kind" }, "Task"),
        h("input", { id: "kind", name: "kind", list: "kinds", value: data.kind, onchange: choose, required: true, autocomplete: "off", spellcheck: "false" }),
        h("datalist", { id: "kinds" }, data.kinds.map((value) => h("option", { value })))),
      !data.kind && tasks(data, namespace),
      data.kind && (locked(data.input) || (isEditable ? fields(data, page) : h("p.notice", `Its input is ${data.input.type}, which cannot be written here.`)))),
  ];
}

export default { title: TITLES.start, load, draw };
