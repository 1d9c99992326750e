// The log and output of the tasks that a run has called, at any depth. A browser has too few connections to stream them all,
// so they are polled until they end.

import { each, readChildren, readFrames, readLog } from "./api.js";
import { isJoin, nameOf } from "./graph.js";
import { frameOf, lineOf } from "./output.js";
import { isFlow } from "./route.js";
import { isUndoing } from "./spans.js";
import { ENDED, FAILED } from "./states.js";

const EVERY_MS = 1_000;
/** Reading takes at most one part in so many of the time. */
const SHARE = 5;
const MEMBERS_MAX = 2_000;
/** Callers whose calls are listed, and runs whose output is read. Running and failed runs come first. */
const CALLERS_MAX = 30;
const RUNS_MAX = 60;
const ATTEMPTS_MAX = 3;
const KEPT_MAX = 1_000;
const PAGES_MAX = 12;

/**
 * Follow the calls of a run; `draw` is called after each round.
 *
 * Returns `{ writers, omitted, follow(isLive) }`. A writer is `{ run, name, path, frames, lines }`, where `path` has the ids of
 * the calls that lead to it; `omitted` counts runs beyond the limits. `follow` reads once, and on while the caller is live.
 */
export function followCalled(id, draw, signal) {
  const known = new Map();
  const listed = new Map();
  let isBusy = false;
  let isLive = false;
  let isDue = false;

  async function loop() {
    while ((isDue || isLive) && !signal.aborted) {
      isDue = false;
      const started = performance.now();
      if (!document.hidden) await round().catch(() => {}); // the shell reports a server that is away
      await new Promise((done) => setTimeout(done, Math.max(EVERY_MS, SHARE * (performance.now() - started))));
    }
    isBusy = false;
  }

  async function round() {
    const found = await findCalled(id, listed, signal);
    const chosen = found.toSorted((one, other) => rankOf(one.run) - rankOf(other.run)).slice(0, RUNS_MAX);
    const writers = chosen.map((one) => Object.assign(known.get(one.run.execution_id) ?? { frames: [], logs: new Map() }, one));
    await each(writers, (writer) => readOutput(writer, signal).catch(() => {}), 3);
    known.clear();
    for (const writer of writers) known.set(writer.run.execution_id, writer);
    Object.assign(called, { writers, omitted: found.length - writers.length });
    draw();
  }

  const called = {
    writers: [],
    omitted: 0,
    follow(live) {
      [isLive, isDue] = [live, true];
      if (isBusy) return;
      isBusy = true;
      loop();
    },
  };
  return called;
}

const rankOf = ({ public_state: state }) => (state === "active" ? 0 : FAILED.has(state) ? 1 : 2);
/** Identifies the end of a run, which a rerun changes; null while it goes on. */
const endOf = (run) => (ENDED.has(run.public_state) ? `${run.completed_at_ms} ${run.replay_count}` : null);

/** List the called runs that have started: `[{ run, name, path }]`. `listed` keeps the calls of ended callers. */
async function findCalled(root, listed, signal) {
  const found = [];
  const callers = [{ run: { execution_id: root }, name: "", path: [] }];
  for (let index = 0; index < Math.min(callers.length, CALLERS_MAX); index++) {
    const above = callers[index];
    const { execution_id: id } = above.run;
    const end = endOf(above.run);
    if (!end || listed.get(id)?.end !== end) listed.set(id, { end, ...(await readChildren(id, MEMBERS_MAX, signal)) });
    for (const member of listed.get(id).members.filter((one) => !isJoin(one) && !isUndoing(one))) {
      const { execution: run } = member;
      // The members of a map have its task in their names.
      const name = [above.name, !member.name.startsWith("map:") && nameOf(member)].filter(Boolean).join(" / ");
      const one = { run, name, path: [...above.path, run.execution_id] };
      if (member.child_count) callers.push(one);
      if (!isFlow(run) && run.current_attempt_index !== null) found.push(one);
    }
  }
  return found;
}

/** Read the new frames and log lines of a writer. */
async function readOutput(writer, signal) {
  const { execution_id: id, current_attempt_index: last } = writer.run;
  const end = endOf(writer.run);
  if (end && writer.readUntil === end) return;
  for (let attempt = Math.max(0, last - ATTEMPTS_MAX + 1); attempt <= last; attempt++) {
    if (!writer.logs.get(attempt)?.isOver) writer.logs.set(attempt, { isOver: attempt < last, lines: (await readLog(id, attempt, signal)).map(lineOf) });
  }
  writer.lines = [...writer.logs.values()].flatMap(({ lines }) => lines).slice(-KEPT_MAX);
  for (let pages = 0; pages < PAGES_MAX; pages++) {
    const { frames, next_cursor: cursor } = await readFrames(id, writer.cursor, signal);
    if (!frames.length) break;
    Object.assign(writer, { cursor, frames: [...writer.frames, ...frames.map(frameOf).filter(Boolean)].slice(-KEPT_MAX) });
  }
  writer.readUntil = end;
}
