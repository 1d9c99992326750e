// One schedule: its next instants, its latest runs, and their input.

import { may } from "./access.js";
import { listRuns, readSchedule } from "./api.js";
import { h } from "./dom.js";
import { ago, dated, offsetIn, payloadOf, tookOf, ZONE } from "./format.js";
import { block, empty, facts, heading, operateButton, runLink, tableHead, tagList, time } from "./parts.js";
import { briefly } from "./reasons.js";
import { go, to } from "./route.js";
import { CATCH_UP, OVERLAP, remove, switches, trouble } from "./schedules.js";
import { badge, FAILED } from "./states.js";
import { TITLES } from "./words.js";

const RUNS = 20;

async function load(page) {
  const { id: name, query, signal } = page;
  const schedule = await readSchedule(name, query.namespace, signal);
  page.title = name;
  const { runs } = await listRuns({ tag: `schedule.name=${name}`, namespace: schedule.namespace }, RUNS, signal);
  return { schedule, runs };
}

function row(run) {
  const { completed_at_ms: ended, tags } = run;
  const why = briefly(run);
  return h("tr", { key: run.execution_id },
    h("td.state", badge(run.public_state)),
    h("td.kind", runLink(run)),
    h("td", tags["schedule.at"] && dated(Date.parse(tags["schedule.at"]))),
    h("td", { class: `note ${FAILED.has(run.public_state) ? "bad" : ""}` }, why && h("span", { title: why, dir: "auto" }, why.split("\n")[0])),
    h("td.when", time(run.created_at_ms)),
    h("td.took.figure", tookOf(run, ended)));
}

function draw({ schedule, runs }, page) {
  const { name, kind, expression, timezone, next_at_ms: next, publisher, overlap, catch_up: catchUp, problem } = schedule;
  const about = trouble(schedule);
  const { namespace } = page.query;
  const isElsewhere = next.some((at) => ![null, offsetIn(ZONE, at)].includes(offsetIn(timezone, at)));
  return [
    h("p.trail", h("a", { href: to("schedules", "", { namespace }) }, TITLES.schedules)),
    heading(name, null, switches(schedule, page),
      may("operate") && h("a.button", { href: to("schedules", name, { edit: "it", namespace }) }, "Change"),
      !publisher && operateButton("Remove", async () => (await remove(schedule)) && go(to("schedules", "", { namespace })))),
    facts([
      ["When", h("code", expression)],
      ["Time zone", timezone],
      ["Task", h("a", { href: to("runs", "", { kind }) }, kind)],
      ["If a run still goes on", OVERLAP[overlap]],
      ["After a pause, make up for", CATCH_UP[catchUp]],
      ["From the code of", publisher],
      ["Queue", schedule.lane],
      ["Turns of", schedule.fairness_key && h("bdi", schedule.fairness_key)],
    ]),
    tagList(schedule.tags),
    about && h("p", { class: problem ? "notice state bad" : "notice state", dir: "auto" }, about),
    h("div.sides",
      h("section", { "aria-label": "Runs" },
        h("h2.part", "Latest runs"),
        runs.length
          ? h("table", tableHead("State", "Run", "For", "About", "Created", "Took"), h("tbody", runs.map(row)))
          : empty("No runs yet", "They are kept for a while after their end.")),
      h("div",
        h("section.block", { "aria-label": "Next" }, h("h2.part", "Next"),
          next.length ? h("ol.instants", next.map((at) => h("li", { key: String(at) }, time(at, dated(at)), h("small", isElsewhere ? `${dated(at, timezone)} in ${timezone}` : ago(at))))) : h("p.nothing", "None while it is paused.")),
        block("Input", payloadOf(schedule, "input")))),
  ];
}

const changes = ({ id, query: { namespace } }) => ({ tag: `schedule.name=${id}`, namespace });

export default { title: "Schedule", every: 5_000, changes, load, draw };
