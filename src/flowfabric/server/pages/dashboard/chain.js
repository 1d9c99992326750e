// Why a run waits for others: the runs at the end of that chain, each with the button that helps.

import { act } from "./actions.js";
import { each, readChildren, readPending, readRunAlone, readSignals, readSuspensions } from "./api.js";
import { h } from "./dom.js";
import { counted, number } from "./format.js";
import { isJoin, nameOf } from "./graph.js";
import { CALL, pausedFor } from "./journal.js";
import { operateButton, rerun } from "./parts.js";
import { isFlow, toRun } from "./route.js";
import { badge, ENDED, FAILED } from "./states.js";
import { helpFor } from "./stuck.js";
import { question, readAsked, waitText } from "./waits.js";

/** Waiting runs that are examined at each depth; each costs requests. Running and ended ones cost none. */
const RUNS_MAX = 30;
const DEPTH_MAX = 20;
const MEMBERS_MAX = 2_000;
const SHOWN_MAX = 5;
const WORKERS = new Set(["no_capable_worker", "workers_busy"]);

/**
 * Follow members of a run or workflow to the runs that hold them up: `[{ path, why, run, waiting, wait, asked, signals }]`.
 *
 * `path` has the members that lead there; `why` is `asks`, `worker`, `waits`, `runs` or `failed`. A waiting run beyond the
 * limit `waits`, without a reason.
 */
export async function readEnds(members, signal) {
  const ends = [];
  const suspensions = new Map();
  const readWaits = (run) => {
    const key = `${run.namespace} ${run.kind}`;
    if (!suspensions.has(key)) suspensions.set(key, readSuspensions(run, signal));
    return suspensions.get(key);
  };
  for (let paths = members.map((member) => [member]); paths.length && paths[0].length <= DEPTH_MAX;) {
    let left = RUNS_MAX;
    const found = await each(paths, (path) => look(path, () => left-- > 0, readWaits, signal).catch(() => ({})));
    ends.push(...found.flatMap((one) => one.ends ?? []));
    paths = found.flatMap((one) => one.next ?? []);
  }
  return ends;
}

async function look(path, mayExamine, readWaits, signal) {
  const { execution } = path.at(-1);
  const { execution_id: id, public_state: state } = execution;
  const end = (why, more) => ({ ends: [{ path, why, run: execution, ...more }] });
  const below = async (fits) => (await readChildren(id, MEMBERS_MAX, signal)).members.filter(fits).map((member) => [...path, member]);
  if (FAILED.has(state)) return end("failed");
  if (ENDED.has(state)) return {};
  if (state === "active") return end("runs");
  if (!mayExamine()) return end("waits");
  if (isFlow(execution)) return { next: await below(isNext) };
  if (state !== "suspended") {
    const { waiting } = await readRunAlone(id, signal);
    return end(WORKERS.has(waiting?.reason) ? "worker" : "waits", { waiting });
  }
  const wait = (await readWaits(execution)).get(id) ?? { condition: {}, waitpoints: await readPending(id, signal) };
  const open = wait.waitpoints.filter(({ key }) => !pausedFor(key));
  const calls = new Set(open.filter(({ key }) => CALL.test(key)).map(({ key }) => key.replace(CALL, "")));
  const own = open.filter(({ key }) => !CALL.test(key));
  const next = calls.size ? await below(({ name }) => calls.has(name)) : [];
  const asked = await Promise.all(own.map((waitpoint) => readAsked(id, waitpoint, signal)));
  const signals = own.some((waitpoint) => waitpoint.signals) ? await readSignals(id, signal) : [];
  const isAsking = own.some(({ digest }) => digest);
  return { ...(own.length || !next.length ? end(isAsking ? "asks" : "waits", { wait, asked, signals }) : {}), next };
}

/** A member that waits for other members adds no reason of its own. */
export const isNext = (member) => !isJoin(member) && !(member.execution.public_state === "waiting_children" && !member.is_flow);

const COUNTS = {
  asks: (count) => `${number(count)} ${count === 1 ? "needs" : "need"} approval`,
  worker: (count) => `${number(count)} ${count === 1 ? "waits" : "wait"} for a worker`,
  waits: (count) => `${number(count)} waiting`,
  failed: (count) => `${number(count)} failed`,
  runs: (count) => `${number(count)} running`,
};

/** Count the ends: "2 wait for a worker, 1 failed". */
export function inShort(ends) {
  const count = (why) => ends.filter((end) => end.why === why).length;
  return Object.entries(COUNTS).map(([why, text]) => count(why) && text(count(why))).filter(Boolean).join(", ");
}

/** The state of waiting members by their ends: a map from the member's id to `{ state, text }`. */
export function statesByEnds(ends) {
  const waiting = ends.filter(({ path: [{ execution }] }) => isFlow(execution) ? !ENDED.has(execution.public_state) : execution.public_state === "suspended");
  return new Map([...Map.groupBy(waiting, ({ path }) => path[0].execution.execution_id)].map(([id, own]) => {
    const [{ path, why, run, wait }] = own;
    if (own.length === 1 && path.length === 1) return [id, { state: why === "asks" ? "asking" : run.public_state, text: waitText(run, wait) }];
    return [id, { state: own.some((end) => end.why === "runs") ? "running" : "waiting_children", text: inShort(own) }];
  }));
}

/** The runs that lead to an end, each with a link. */
const trail = ({ path }) => h("p.chain", path.filter((member) => member === path.at(-1) || !isFlow(member.execution)).map((member) =>
  h("a", { key: member.execution.execution_id, href: toRun(member.execution) }, nameOf(member))));

/** The ends, approvals first. Runs of one task with the same reason share a row. */
export function endsView(ends, page) {
  const groups = new Map();
  for (const end of ends) {
    const { why, run, waiting } = end;
    const key = why === "asks" ? run.execution_id : `${why} ${run.kind} ${run.lane} ${waiting?.reason}`;
    groups.set(key, [...(groups.get(key) ?? []), end]);
  }
  const order = Object.keys(COUNTS);
  const sorted = [...groups.values()].sort(([one], [other]) => order.indexOf(one.why) - order.indexOf(other.why));
  return [
    sorted.slice(0, SHOWN_MAX).map((group) => endView(group, page)),
    sorted.length > SHOWN_MAX && h("p.about", `and ${counted(sorted.length - SHOWN_MAX, "more reason")}`),
  ];
}

function endView(group, page) {
  const [end] = group;
  const { why, run, waiting, wait, asked = [], signals } = end;
  const [title, , usual] = waiting ? helpFor({ waiting, lane: run.lane, kinds: [run.kind], namespace: run.namespace }) : [];
  const help = why === "failed" ? [rerun(group.length > 1 ? ` ${number(group.length)}` : ""), () => act("replay", group.map((one) => one.run))] : usual;
  const text = why === "failed" ? run.failure?.message.split("\n")[0] : title ?? (wait && waitText(run, wait));
  return h("div.end", { key: run.execution_id },
    trail(end),
    why === "asks" || asked.length ? asked.map((one) => question(one, wait, signals, page))
      : h("div.why", (why === "failed" || !text) && badge(run.public_state), text && h("span", { dir: "auto" }, text),
        group.length > 1 && h("span.about", counted(group.length, "run")),
        help && operateButton(help[0], async () => (await help[1]()) && page.reload())));
}
