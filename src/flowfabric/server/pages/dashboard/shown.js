// The arguments by which lists tell runs apart: the ones that a task names in `show`, else the first plain ones.

import { each, readInput, readTask } from "./api.js";
import { payloadOf } from "./format.js";
import { isFlow } from "./route.js";

/** Begins the tags that hold shown arguments; the Python client writes the same. */
const PREFIX = "input.";
const TAG_LENGTH = 200;
const FIELDS_MAX = 3;
const FIELD_LENGTH = 60;

export const isShownTag = (name) => name.startsWith(PREFIX);
const isScalar = (value) => (["string", "number", "boolean"].includes(typeof value) || JSON.isRawJSON?.(value)) && value !== "";
const textOf = (value) => value.rawJSON ?? String(value);
const named = (show, input) => show.filter((name) => isScalar(input[name])).map((name) => [name, textOf(input[name]).slice(0, TAG_LENGTH)]);
const firstPlain = (input) => named(Object.keys(input), input).filter(([, text]) => text.length <= FIELD_LENGTH && !text.includes("\n")).slice(0, FIELDS_MAX);

/** The tags of a new run: `tags` of the run that it copies, with the shown arguments of its own input. */
export function tagsFor(task, input, tags) {
  const shown = input?.constructor === Object ? named(task?.show ?? [], input) : [];
  return Object.fromEntries([...Object.entries(tags).filter(([name]) => !isShownTag(name)), ...shown.map(([name, text]) => [PREFIX + name, text])]);
}

/** Add `[name, text]` pairs to `memory.fields`, by run. An input never changes, so each is read once. */
export async function readFields(runs, { memory, signal, draw }) {
  const known = (memory.fields ??= new Map());
  const tasks = (memory.tasks ??= new Map());
  const unknown = runs.filter((run) => !known.has(run.execution_id) && !isFlow(run));
  for (const run of unknown) known.set(run.execution_id, Object.entries(run.tags).filter(([name]) => isShownTag(name)).map(([name, value]) => [name.slice(PREFIX.length), value]));
  const untagged = unknown.filter((run) => !known.get(run.execution_id).length);
  await each(untagged, async ({ execution_id: id, kind, namespace }) => {
    const key = `${namespace} ${kind}`;
    // A run that was submitted by the task's name has no such tags.
    if (!tasks.has(key)) tasks.set(key, memory.workers.some(({ kinds }) => kinds.includes(kind)) && readTask(kind, namespace, signal).catch(() => null));
    // A run that waits for the results of others has no input yet.
    const [read, task] = await Promise.all([readInput(id, signal).catch(() => null), tasks.get(key)]);
    const input = read && payloadOf(read, "input");
    if (input?.constructor === Object) known.set(id, task?.show ? named(task.show, input) : firstPlain(input));
  });
  if (untagged.length) draw();
}
