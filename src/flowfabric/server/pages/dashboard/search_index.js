// The search's index: everything that has a name, and its actions. Runs and tags are too many to be known: the
// server finds them.

import { findRuns, findTags, listFlows, listLanes, listRuns, listSchedules, listWorkers, mayHaveTag, readCounts, readHistory, readLimits } from "./api.js";
import { aDay } from "./charts.js";
import { ago, counted, short } from "./format.js";
import { changeLane } from "./lanes.js";
import { go, isFlow, to, toRun, UNDOES } from "./route.js";
import { pause, resume, trigger } from "./schedules.js";
import { isShownTag, readFields } from "./shown.js";
import { word } from "./states.js";
import { tasksOf } from "./tasks.js";
import { chooseColours } from "./theme.js";
import { PAGES } from "./words.js";

const SHOWN = 12;
const OF_A_GROUP = 5;
const RUNS = 6;
const KEPT_MS = 20_000;
/** Arguments without a tag have no index. The search reads them from so many of the latest runs. */
export const LATEST = 200;

let known = { items: [], at: -Infinity };

/** An entry of the index; `address` is its target, or its action. */
const item = (group, text, address, about = "", words = "") => ({ group, text, about, words: `${text} ${about} ${words}`.toLowerCase(), open: typeof address === "function" ? address : () => go(address) });

const FIXED = [
  ...Object.entries(PAGES).map(([name, [text, words]]) => item("Pages", text, `#/${name}`, "", words)),
  item("Pages", "Failed runs", "#/runs?state=failed", "", "errors"), item("Pages", "Waiting runs", "#/runs?state=waiting"), item("Pages", "Running runs", "#/runs?state=active", "", "active"),
  item("Actions", "New schedule", "#/schedules?edit=new", "", "create cron"),
  item("Actions", "Dark colours", () => chooseColours("dark"), "", "theme night mode"), item("Actions", "Light colours", () => chooseColours("light"), "", "theme day mode"),
  item("Actions", "Colours of the system", () => chooseColours(""), "", "theme auto mode"), item("Actions", "Read about the API", () => { location.href = "docs"; }, "", "documentation openapi"),
];

/** Read all names, except where the token does not allow it. */
export async function learn() {
  if (performance.now() - known.at < KEPT_MS) return;
  const { signal } = new AbortController();
  const none = () => [];
  const [lanes, workers, counts, history, schedules, flows, limits] = await Promise.all([
    listLanes(signal).catch(none), listWorkers(undefined, signal).catch(none), readCounts(signal).catch(none), readHistory(...aDay(), signal).then(({ kinds }) => kinds, none),
    listSchedules({ limit: 100 }, signal).then((found) => found.schedules).catch(none), listFlows({}, 50, signal).then((found) => found.flows).catch(none),
    readLimits(undefined, signal).catch(() => ({ quotas: [], budgets: [] }))]);
  const tasks = tasksOf(workers);
  const kinds = [...new Set([...tasks, ...[...counts, ...history].filter((one) => !isFlow(one)).map((one) => one.kind)])].sort();
  const flowKinds = new Map(flows.map((flow) => [flow.flow_kind, flow]));
  known = { at: performance.now(), items: [
    ...FIXED,
    ...kinds.map((kind) => item("Tasks", kind, to("runs", "", { kind }), "its runs")),
    ...[...flowKinds].map(([kind, flow]) => item("Workflows", kind, to("flows", flow.flow_id), `the latest, ${ago(flow.created_at_ms)}`)),
    ...schedules.map((one) => item("Schedules", one.name, to("schedules", one.name, { namespace: one.namespace === "default" ? "" : one.namespace }), one.expression)),
    ...lanes.map(({ lane }) => item("Queues", lane, to("runs", "", { lane }), "its runs")),
    ...limits.budgets.map(({ budget_id: id }) => item("Limits", id, to("limits", id), "budget")),
    ...limits.quotas.map(({ quota_id: id }) => item("Limits", id, "#/limits", "quota")),
    ...tasks.map((kind) => item("Actions", `Start ${kind}`, to("start", "", { kind }), "", "submit run new")),
    ...lanes.map(({ lane, state }) => (state === "active" ? item("Actions", `Pause queue ${lane}`, () => changeLane(lane, "paused")) : item("Actions", `Resume queue ${lane}`, () => changeLane(lane, "active"), state))),
    ...schedules.flatMap((one) => [item("Actions", `Run schedule ${one.name} now`, () => trigger(one)), one.is_paused ? item("Actions", `Resume schedule ${one.name}`, () => resume(one)) : item("Actions", `Pause schedule ${one.name}`, () => pause(one))]),
  ] };
}

/** How well an item answers: 0 not at all; the beginning of its name is best, then that of a word. */
function fit({ text, words }, parts) {
  const name = text.toLowerCase();
  let sum = 0;
  for (const part of parts) {
    if (!words.includes(part)) return 0;
    sum += name.startsWith(part) ? 5 : new RegExp(`[^a-z0-9]${part.replace(/[^a-z0-9]/g, "\\$&")}`).test(name) ? 3 : name.includes(part) ? 2 : 1;
  }
  return sum / parts.length + 1 / (1 + name.length);
}

/** Find entries by name. */
export function findKnown(text) {
  const parts = text.toLowerCase().split(/\s+/).filter(Boolean);
  const items = known.items.length ? known.items : FIXED;
  if (!parts.length) return items.filter(({ group }) => group === "Pages").slice(0, Object.keys(PAGES).length);
  const counts = new Map();
  const isRoom = ({ group }) => counts.set(group, (counts.get(group) ?? 0) + 1).get(group) <= OF_A_GROUP;
  const found = items.map((one) => ({ one, score: fit(one, parts) })).filter(({ score }) => score).sort((a, b) => b.score - a.score).map(({ one }) => one).filter(isRoom).slice(0, SHOWN);
  const order = [...new Set(found.map(({ group }) => group))];
  return found.sort((a, b) => order.indexOf(a.group) - order.indexOf(b.group));
}

const TAG = /^[a-z][\w-]*\.[\w.-]+=/i;
/** The beginning of a run's id in a text: whole ids, beginnings of ids, and ids with words around them, as they are copied from logs. */
export const idIn = (text) =>
  (!TAG.test(text.trim()) && /(?:^|[^0-9a-z])([0-9a-f]{2,8}(-[0-9a-f-]*)?)(?![0-9a-z])/.exec(text.toLowerCase().replace(/\{fp:\d+\}:/, ""))?.[1]) || "";

/** Tags with exactly this value. The server returns a few that begin with it, and on Valkey only from the latest runs. */
async function exactTags(text, found, signal) {
  const guesses = TAG.test(text) ? [text] : found.length < OF_A_GROUP ? [] : found.map(({ tag }) => `${tag.split("=")[0]}=${text}`);
  const missing = [...new Set(guesses)].filter((guess) => !found.some(({ tag }) => tag === guess));
  const exists = await Promise.all(missing.map((tag) => mayHaveTag(tag, signal).catch(() => false)));
  return missing.filter((_, index) => exists[index]);
}

const runItem = (run, group, about) =>
  ({ group, text: run.kind, about: `${about}${word(run.public_state).toLowerCase()}, ${ago(run.created_at_ms)}`, id: short(run.execution_id), state: run.public_state, open: () => go(toRun(run)) });

/** Read the arguments that lists show of the latest runs, where no tag holds them: `[run, fields]` pairs. */
export async function readUntagged(signal) {
  const [{ runs }, workers] = await Promise.all([listRuns({}, LATEST, signal), listWorkers(undefined, signal).catch(() => [])]);
  const untagged = runs.filter((run) => !Object.keys(run.tags).some(isShownTag));
  const memory = { workers };
  await readFields(untagged, { memory, signal, draw() {} });
  return untagged.map((run) => [run, memory.fields.get(run.execution_id) ?? []]);
}

/** Find runs by the beginning of an argument's value; whole values come first. */
export function findByArgument(text, untagged) {
  const wanted = text.trim().toLowerCase();
  const found = untagged.flatMap(([run, fields]) => fields.filter(([, value]) => value.toLowerCase().startsWith(wanted)).slice(0, 1).map(([name, value]) => ({ run, name, value })));
  found.sort((one, other) => (one.value.length > wanted.length) - (other.value.length > wanted.length));
  return found.slice(0, RUNS).map(({ run, name, value }) => runItem(run, "Runs by argument", `${name} ${value}, `));
}

/** Ask the server for runs by the beginning of their id, and for tags: `{ runs, tags }`. */
export async function findOnServer(text, signal) {
  const prefix = idIn(text);
  const none = () => [];
  const [runs, tags] = await Promise.all([prefix ? findRuns(prefix, RUNS, signal).catch(none) : [], text.trim().length > 1 ? findTags(text.trim(), OF_A_GROUP, signal).catch(none) : []]);
  const entry = (tag, about) => item("Tags", tag, to("runs", "", { tag }), about);
  const isExact = ({ tag }) => Number(tag === text.trim() || tag.endsWith(`=${text.trim()}`));
  const listed = tags.filter(({ tag }) => !tag.startsWith(`${UNDOES}=`)).sort((one, other) => isExact(other) - isExact(one));
  return {
    runs: runs.map((run) => runItem(run, "Runs", "")),
    tags: [
      ...(await exactTags(text.trim(), listed, signal)).map((tag) => entry(tag, "its runs")),
      ...listed.map(({ tag, count, created_at_ms: at }) => entry(tag, `${counted(count, "run")}, the latest ${ago(at)}`)),
    ],
  };
}
