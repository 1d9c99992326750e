// Creating a schedule, and changing one: when its task runs, and with which input.

import { listWorkers, readSchedule, readTask, setSchedule } from "./api.js";
import { h } from "./dom.js";
import { inputFields, inputFrom, problemOf } from "./form.js";
import { payloadOf, ZONE } from "./format.js";
import { choice, heading, locked } from "./parts.js";
import { go, to } from "./route.js";
import { CATCH_UP, OVERLAP, toSchedule } from "./schedules.js";
import { lockedBy } from "./sealed.js";
import { tasksOf } from "./tasks.js";
import { TITLES } from "./words.js";

/** Common schedules: a click writes one. */
const USUAL = [["every 15 minutes", "15m"], ["every hour", "@hourly"], ["daily at 6:00", "0 6 * * *"], ["Monday to Friday at 9:00", "0 9 * * 1-5"], ["the first of each month", "0 6 1 * *"]];
/** Fields of a schedule that this form keeps without showing them. */
const KEPT = ["lane", "priority", "tags", "policy", "fairness_key", "weight", "publisher"];

async function load(page) {
  const { id: name, query: { kind: wanted, namespace }, signal } = page;
  const [schedule, workers] = await Promise.all([name ? readSchedule(name, namespace, signal) : null, listWorkers(namespace, signal)]);
  const kinds = tasksOf(workers);
  const kind = wanted ?? schedule?.kind ?? "";
  page.title = name ? `Change ${name}` : "New schedule";
  const input = schedule && schedule.kind === kind ? payloadOf(schedule, "input") : undefined;
  // The input is null if the task takes no arguments, or has defaults for all.
  return { schedule, kind, kinds, task: kinds.includes(kind) ? await readTask(kind, namespace, signal) : null, input: input ?? undefined };
}

async function save(event, data, page) {
  event.preventDefault();
  const { elements } = event.target;
  const { query: { namespace }, memory } = page;
  if (elements.kind.value.trim() !== data.kind) return;
  const name = data.schedule?.name ?? (elements.called.value.trim() || data.kind);
  const kept = Object.fromEntries(KEPT.map((field) => [field, data.schedule?.[field]]).filter(([, value]) => value !== undefined && value !== null));
  try {
    await checkUnchanged(name, namespace, data.schedule);
    const input = data.input instanceof Blob ? { input_base64: data.schedule.input_base64, content_type: data.schedule.content_type } : { input: lockedBy(data.input) ? data.input : inputFrom(event.target) };
    const { schedule } = await setSchedule(name, {
      ...kept, ...input, namespace, kind: data.kind, expression: elements.expression.value.trim(), timezone: elements.timezone.value.trim(),
      overlap: elements.overlap.value, catch_up: elements.catch_up.value,
    });
    go(toSchedule(schedule));
  } catch (error) {
    memory.problem = problemOf(error);
    page.draw();
  }
}

/** To set a schedule replaces whatever has its name: that must be the one that the form has `shown`, or none. */
async function checkUnchanged(name, namespace, shown) {
  const found = await readSchedule(name, namespace).catch((error) => { if (error.status !== 404) throw error; });
  if (found?.changed_at_ms === shown?.changed_at_ms) return;
  throw new Error(shown ? `${name} was ${found ? "changed" : "removed"} since this form was opened. Reload the page to see that.` : `There is a schedule called ${name} already.`);
}

const field = (id, label, control, about) => h("div.field", h("label", { for: id }, label), control, about && h("p", about));

function timing({ schedule }) {
  const write = (text) => ({ target }) => {
    const place = target.form.elements.expression;
    place.value = text;
    place.focus();
  };
  return [
    field("expression", "When", h("input.code", { id: "expression", name: "expression", value: schedule?.expression ?? "", required: true, placeholder: "0 6 * * *", autocomplete: "off", spellcheck: "false" }),
      ["Cron, or an interval. For example ", USUAL.map(([name, text], index) => [index > 0 && ", ", h("button.link", { type: "button", onclick: write(text) }, name)]), "."]),
    field("timezone", "Time zone", [h("input", { id: "timezone", name: "timezone", list: "zones", value: schedule?.timezone ?? ZONE, required: true, autocomplete: "off", spellcheck: "false" }),
      h("datalist", { id: "zones" }, ["UTC", ...Intl.supportedValuesOf("timeZone")].map((value) => h("option", { value })))]),
    field("overlap", "If the last run still goes on", choice(Object.entries(OVERLAP), { id: "overlap", name: "overlap", value: schedule?.overlap ?? "skip" })),
    field("catch_up", "After a pause, make up for", choice(Object.entries(CATCH_UP), { id: "catch_up", name: "catch_up", value: schedule?.catch_up ?? "latest" })),
  ];
}

function draw(data, page) {
  const { schedule, kind, kinds, task, input } = data;
  const { query, memory, id } = page;
  const choose = ({ target }) => go(to("schedules", id, { ...query, kind: target.value.trim() }));
  return [
    h("p.trail", h("a", { href: to("schedules", "", { namespace: query.namespace }) }, TITLES.schedules), schedule && h("a", { href: toSchedule(schedule) }, schedule.name)),
    heading(schedule ? ["Change ", h("bdi", schedule.name)] : "New schedule"),
    schedule?.publisher && h("p.notice", `The code of ${schedule.publisher} sets this schedule, and sets it again when its workers next start. Change it there to keep it.`),
    h("form.start", { onsubmit: (event) => save(event, data, page) },
      field("kind", "Task", [h("input", { id: "kind", name: "kind", list: "kinds", value: kind, onchange: choose, required: true, autocomplete: "off", spellcheck: "false" }),
        h("datalist", { id: "kinds" }, kinds.map((value) => h("option", { value })))], task?.about),
      kind && [
        !schedule && field("called", "Name", h("input", { id: "called", name: "called", placeholder: kind, autocomplete: "off", spellcheck: "false" })),
        timing(data),
        h("h2.part", "Input of each run"),
        input instanceof Blob ? h("p.about", `${input.type}, which stays as it is.`) : locked(input) || inputFields(data, page),
      ],
      memory.problem && h("p.notice.bad", { role: "alert" }, memory.problem),
      h("div.actions", h("button.main", kind ? (schedule ? "Save" : "Create") : "Next"), h("a.button", { href: schedule ? toSchedule(schedule) : to("schedules", "", { namespace: query.namespace }) }, "Cancel"))),
  ];
}

export default { title: "New schedule", load, draw };
