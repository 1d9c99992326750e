// Versions of the program's code, beside the workers: the runs that each still has, and when it may be stopped.

import { get, post } from "./connection.js";
import { h } from "./dom.js";
import { howMany } from "./format.js";
import { ask, attempt, operateButton, tableHead } from "./parts.js";

/** Each page counts up to 1,000 unfinished runs. `flowfabric versions` counts them all. */
const PAGES_MAX = 10;

/** Count the runs of each version. Without a versioned worker nothing is read. */
export async function loadVersions(workers, namespace, signal) {
  const found = new Map();
  let cursor;
  for (let pages = workers.some((worker) => worker.version) ? PAGES_MAX : 0; pages > 0 && cursor !== null; pages--) {
    const page = await get("v1/versions", { namespace, cursor }, signal);
    for (const one of page.versions) {
      const { runs = 0, running = 0 } = found.get(one.version) ?? {};
      found.set(one.version, { ...one, runs: runs + one.runs, running: running + one.running });
    }
    cursor = page.next_cursor;
  }
  return [...found.keys()].sort().map((name) => ({ ...found.get(name), namespace, more: Boolean(cursor) }));
}

const hasSuccessor = (one, all) => all.some((other) => other !== one && other.workers && !other.retired);

function verdict(one, all) {
  if (!one.workers) return "It is stopped: its runs go on with another version";
  if (!hasSuccessor(one, all)) return "No: no other version begins runs";
  if (one.sole_tasks.length) return `No: only it takes ${one.sole_tasks.join(", ")}`;
  if (!one.retired) return "After it is retired and its runs have ended";
  if (one.runs) return "When its runs have ended";
  return one.more ? ["Too many runs to count here: use ", h("code", "flowfabric versions")] : h("b", "Yes");
}

function row(one, all, page) {
  const { version, namespace, workers, retired, more } = one;
  const verb = retired ? "Resume" : "Retire";
  const change = async () => {
    const about = retired ? "Its workers begin new runs again." : "Its workers finish their runs and leave new runs to other versions.";
    if (!(await ask({ title: `${verb} version ${version}?`, body: h("p", about), confirm: `${verb} it` }))) return;
    if (await attempt(() => post(`v1/versions/${encodeURIComponent(version)}/retire`, { namespace: namespace || undefined, retired: !retired }))) page.reload();
  };
  const figure = (name, count) => h("td.figure", { "data-name": name }, count || more ? howMany({ count, more }) : h("small", 0));
  return h("tr", { key: version },
    h("td.kind", h("b", version), retired && h("span.id", "retired")),
    h("td.figure", { "data-name": workers === 1 ? "worker" : "workers" }, workers || h("small", 0)),
    figure("runs", one.runs),
    figure("running", one.running),
    h("td", verdict(one, all)),
    h("td.do", (retired || (workers > 0 && hasSuccessor(one, all))) && operateButton(verb, change, "plain small", { "aria-label": `${verb} version ${version}` })));
}

export const drawVersions = (versions, page) =>
  versions.length > 0 && [
    h("h2.part", "Versions"),
    h("table.versions", tableHead("Version", "Workers", h("th.figure", { scope: "col" }, "Runs"), "Running", "May be stopped", ""), h("tbody", versions.map((one) => row(one, versions, page)))),
  ];
