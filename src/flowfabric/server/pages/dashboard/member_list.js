// The members of a workflow as a list: all, or by state, or by card of the graph.

import { now } from "./clock.js";
import { h } from "./dom.js";
import { number, short, tookOf } from "./format.js";
import { briefly, countStates, isJoin, nameOf } from "./graph.js";
import { empty, pageLink, tableHead, time } from "./parts.js";
import { arrange } from "./places.js";
import { go, to, toRun } from "./route.js";
import { badge, FAILED, word } from "./states.js";

const PAGE = 50;

/** List members of a flow; which of them is in the address. */
export function memberList(flow, page) {
  const { query } = page;
  const card = query.card && arrange(flow).columns.flat().find(({ key }) => key === query.card);
  const some = card ? card.ids.map((id) => flow.members.get(id)) : [...flow.members.values()];
  const found = query.state ? some.filter(({ execution }) => execution.public_state === query.state) : some;
  const from = Math.min(Number(query.from) || 0, Math.floor(Math.max(0, found.length - 1) / PAGE) * PAGE);
  const link = (more) => to("flows", page.id, { ...query, from: "", ...more });
  const counts = countStates(some);
  const tab = (state, text, count) =>
    h("a", { href: link({ state }), "aria-current": (query.state ?? "") === state ? "true" : null }, text, h("span.count", number(count)));
  return h("section", { id: "members", "aria-label": "Members" },
    h("h2.part", card ? card.kind || "Other tasks" : "Members",
      card && h("a.all", { href: link({ card: "", within: "", state: "" }) }, "Show all")),
    h("nav.tabs", { "aria-label": "State" }, tab("", "All", some.length), counts.map(([state, count]) => tab(state, word(state), count)),
      query.state && !counts.some(([state]) => state === query.state) && tab(query.state, word(query.state), 0)),
    !flow.isWhole && flow.members.size > 0 && h("p.about", { role: "status" }, `${number(flow.members.size)} members are read so far.`),
    found.length
      ? h("table.members", tableHead("State", "Member", "About", "Started", "Took"),
        h("tbody", found.slice(from, from + PAGE).map((member) => row(member, flow))))
      : flow.isWhole && empty("No members here", query.state ? "None is in this state now." : "They appear here once they are added."),
    found.length > PAGE && h("div.pager",
      h("p.about", `${number(from + 1)} to ${number(Math.min(from + PAGE, found.length))} of ${number(found.length)}`),
      from > 0 && pageLink("Back", link({ from: from - PAGE || "" })),
      from + PAGE < found.length && pageLink("Next", link({ from: from + PAGE }))));
}

function row(member, flow) {
  const { execution } = member;
  const { execution_id: id, kind, public_state: state, started_at_ms: started, completed_at_ms: ended } = execution;
  const name = nameOf(member);
  const address = toRun(execution);
  const open = (event) => !event.target.closest("a") && getSelection().isCollapsed && go(address);
  const about = briefly(member, flow);
  const took = tookOf(execution, ended ?? (state === "active" ? now() : null));
  return h("tr", { key: id, onclick: isJoin(member) ? null : open },
    h("td.state", badge(state)),
    h("td.kind", isJoin(member) ? h("b", name) : h("a", { href: address, dir: "auto" }, name), h("span.id", isJoin(member) ? "" : name.startsWith(kind) ? short(id) : kind)),
    h("td", { class: `note ${FAILED.has(state) ? "bad" : ""}` }, about !== word(state) && about !== took && h("span", { title: about, dir: "auto" }, about)),
    h("td.when", started && time(started)),
    h("td.took.figure", took));
}
