// The head of a run's page: its name, state, facts and buttons.

import { may, seesAll } from "./access.js";
import { act, verbFor } from "./actions.js";
import { now } from "./clock.js";
import { h } from "./dom.js";
import { ago, counted, length, short } from "./format.js";
import { block, copy, facts, heading, operateButton, rerun, tagList, time } from "./parts.js";
import { progressText } from "./reasons.js";
import { cameFrom, isFlow, to, toRun, UNDOES } from "./route.js";
import { badge, ENDED, FAILED } from "./states.js";
import { calledBy } from "./waits.js";
import { TITLES } from "./words.js";

/** A shorter wait is not shown. */
const NOTICED_MS = 100;
const ofNamespace = ({ namespace }) => (namespace === "default" ? "" : namespace);

/** The workflow that holds the members of a map has no name of its own. */
const nameAbove = (run) => (isFlow(run) && run.kind === "call" ? "graph" : run.kind);

/** The way back: the list that the reader came from, else the page `list`, then the callers and workflows above. */
export function trail(list, ancestors) {
  const { href, title: text } = cameFrom({ href: to(list), title: TITLES[list] });
  return h("p.trail", h("a", { href }, text), ancestors.map((one) => h("a", { href: toRun(one) }, nameAbove(one))));
}

export function title(run, wait, page) {
  const verb = verbFor(run);
  const doIt = async () => (await act(verb, [run])) && page.reload();
  const waitpoints = wait?.waitpoints ?? [];
  const state = waitpoints.some(({ digest }) => digest) ? "asking" : waitpoints.length && waitpoints.every(calledBy) ? "waiting_children" : run.public_state;
  return [
    trail("runs", page.memory.ancestors),
    heading([run.kind, badge(state)], null,
      may("submit") && !run.tags[UNDOES] && h("a.button", { href: to("start", "", { from: run.execution_id, namespace: ofNamespace(run) }) }, "Edit and run again"),
      operateButton(verb === "cancel" ? "Cancel" : rerun(), doIt, run.public_state === "failed" ? "main" : "")),
  ];
}

export function about(run, ancestors, anew) {
  const parent = ancestors.findLast((one) => nameAbove(one) === one.kind);
  const end = run.completed_at_ms ?? now();
  const isLive = !ENDED.has(run.public_state);
  const { [UNDOES]: undoes, "schedule.name": schedule, ...tags } = run.tags;
  const waited = (run.started_at_ms ?? end) - run.created_at_ms;
  return [
    facts([
      ["Id", [h("code", { title: run.execution_id }, short(run.execution_id)), copy(run.execution_id, "id")]],
      ["Created", time(run.created_at_ms)],
      ["Waited", (run.started_at_ms || !isLive) && waited > NOTICED_MS && length(waited)],
      [isLive ? "So far" : "Took", run.started_at_ms && length(end - Math.max(run.started_at_ms, run.replays.at(-1)?.replayed_at_ms ?? 0))],
      ["Attempts", run.total_attempt_count > 1 && run.total_attempt_count],
      ["Began anew", anew && time(anew.finished_at_ms)],
      ["Undoes", undoes && h("a.id", { href: to("runs", undoes) }, short(undoes))],
      [parent && isFlow(parent) ? "In the workflow" : "Called by", parent && !undoes && [h("a", { href: toRun(parent) }, parent.kind), " ", h("span.id", short(parent.execution_id))]],
      ["Schedule", schedule && h("a", { href: to("schedules", schedule, { namespace: ofNamespace(run) }) }, schedule)],
      ["Task", h("a", { href: to("runs", "", { kind: run.kind, namespace: ofNamespace(run) }), title: `All runs of ${run.kind}` }, run.kind)],
      ["Queue", h("a", { href: to("runs", "", { lane: run.lane }) }, run.lane)],
      ["Namespace", run.namespace !== "default" && h("a", { href: to("runs", "", { namespace: run.namespace }) }, run.namespace)],
      ["By", run.creator && h("bdi", run.creator)],
      ["Deadline", run.deadline_at_ms && time(run.deadline_at_ms)],
      ["Rerun", run.replay_count > 0 && counted(run.replay_count, "time")],
    ]),
    tagList(tags),
    isLive && run.progress && h("div.progress",
      h("progress", { max: 100, value: run.progress.percent, "aria-label": "Progress" }),
      h("span", { dir: "auto" }, progressText(run.progress))),
  ];
}

/** The state of a run's undoing: `undoings` are the runs that do it. */
export const undone = (undoings) => undoings.map((one) => {
  const { public_state: state, execution_id: id } = one;
  const text = state === "completed" ? "Its steps were undone." : FAILED.has(state) ? "Some of its steps could not be undone." : "Its steps are being undone.";
  return h("p", { key: id, class: FAILED.has(state) ? "notice state bad" : "notice state" }, text, " ", h("a", { href: to("runs", id) }, "Show how"));
});

/** Rarely needed facts: how it is identified and run. */
export function more(run) {
  return h("details.block", h("summary", "More"),
    facts([
      ["Whole id", h("code", run.execution_id)],
      ["Idempotency key", run.idempotency_key && h("code", run.idempotency_key)],
      ["Priority", run.priority],
      ["Requires", run.required_capabilities.join(", ")],
      ["Trace", run.traceparent && h("code", run.traceparent)],
      ["Changed by", may("audit") && seesAll() && h("a", { href: to("audit", "", { about: run.execution_id }) }, "See the audit log")],
      ["Removed", run.retention_due_at_ms >= Date.UTC(9999) ? "After the end of its workflow or caller"
        : run.retention_due_at_ms && ago(run.retention_due_at_ms)],
    ]),
    block("Policy", run.policy));
}
