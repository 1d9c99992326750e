// The audit log: each change with its person, time, address and outcome. Its filters are in the address.

import { readAudit } from "./api.js";
import { h } from "./dom.js";
import { short } from "./format.js";
import { empty, exactly, heading, pageLink, tableHead } from "./parts.js";
import { go, to } from "./route.js";
import { TITLES } from "./words.js";

const PAGE = 50;
const FILTERS = ["by", "what", "about", "from", "until"];
/** All operations of a concept have its name before the dot. */
const CONCEPTS = ["login", "execution", "flow", "suspension", "lane", "schedule", "budget", "quota", "worker"];

/** The instant at which a day begins, or the next one, where the reader is. */
function midnight(day, later = 0) {
  const at = new Date(`${day}T00:00`);
  at.setDate(at.getDate() + later);
  return Number.isNaN(at.getTime()) ? undefined : at.getTime();
}

function load({ query, signal }) {
  const { by, what, about, from, until, cursor } = query;
  return readAudit({
    actor: by, operation: what, contains: about, from_ms: from && midnight(from), before_ms: until && midnight(until, 1), cursor,
  }, PAGE, signal);
}

const linkTo = (filters, { query }) => to("audit", "", { ...query, cursor: "", ...filters });

function filters(page) {
  const { query, data } = page;
  const change = ({ target }) => go(linkTo({ [target.name]: target.value.trim() }, page));
  const field = (name, label, more) =>
    h("label", label, h("input", { name, value: query[name] ?? "", onchange: change, autocomplete: "off", spellcheck: "false", ...more }));
  const seen = [...new Set([...CONCEPTS, ...data.entries.map(({ operation }) => operation)])].sort();
  return h("form.filters", { onsubmit: (event) => event.preventDefault() },
    field("by", "Person", { placeholder: "Any" }),
    field("what", "Operation", { list: "operations", placeholder: "Any" }),
    h("datalist", { id: "operations" }, seen.map((value) => h("option", { value }))),
    field("about", "About", { placeholder: "A run's id, a queue" }),
    field("from", "From", { type: "date" }), field("until", "Until", { type: "date" }),
    FILTERS.some((name) => query[name]) && h("a", { href: "#/audit" }, "Clear"));
}

const fieldView = ([name, value]) =>
  [h("span", h("i", name), " ", name === "execution_id" ? h("a", { href: to("runs", value), title: value }, short(value)) : h("bdi", value)), " "];

function row({ at_ms: at, actor, address, forwarded_for: forwarded, operation, about = {}, outcome = "ok", request_id: id }, page) {
  const fields = Object.entries(about);
  return h("tr", { key: `${id}/${at}/${operation}/${JSON.stringify(fields)}` },
    h("td.when", exactly(at)),
    h("td.kind", actor ? h("a", { href: linkTo({ by: actor }, page) }, h("bdi", actor)) : operation === "login" ? "Unknown" : "No name", " ",
      h("small", { title: forwarded && `A header names this address; the request came from ${address}` }, "from ", h("bdi", forwarded || address))),
    h("td", h("a", { href: linkTo({ what: operation }, page) }, operation), " ",
      h("small", { class: outcome === "ok" ? null : "bad" }, outcome === "ok" ? "done" : outcome.replaceAll("_", " "))),
    h("td.note", fields.map(fieldView)));
}

function draw({ entries, next }, page) {
  const isFiltered = FILTERS.some((name) => page.query[name]);
  return [
    heading(TITLES.audit, "Changes made through this server. New runs and the reports of workers are in the runs themselves."),
    filters(page),
    entries.length
      ? h("table.audit", tableHead("Time", "Person", "Operation", "About"), h("tbody", entries.map((entry) => row(entry, page))))
      : next ? empty("Nothing found so far", "There are older entries to look through.") : empty(isFiltered ? "No entries match" : "Nothing has been changed", "Entries are kept for a while only."),
    h("div.pager",
      page.query.cursor && pageLink("Newest", linkTo({}, page)),
      next && pageLink("Older", linkTo({ cursor: next }, page))),
  ];
}

export default { title: TITLES.audit, every: 10_000, load, draw };
