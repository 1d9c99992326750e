// The graph of a workflow: its visible part, as cards and the links between them.

import { h } from "./dom.js";
import { counted, number, tookOf } from "./format.js";
import { button } from "./parts.js";
import { place } from "./places.js";
import { briefly as whyItWaits, progressText, startText } from "./reasons.js";
import { isFlow, toRun } from "./route.js";
import { ENDED, FAILED, sign, tone, word } from "./states.js";

/** The scroll position is known in steps; this much is drawn beside the visible part. */
const STEP = 400;
const BESIDE = 800;
const SIGHT = 1_400;
/** From this width on, buttons lead to failed and running members. */
const WIDE = 1_600;
const SIGNS_MAX = 4;

/** A member that only waits for others, and whose result is theirs. */
export const isJoin = (member) => member.is_flow && !member.child_count && member.upstream_count > 0;

/** A member's name. */
export function nameOf(member) {
  const { name, execution: { kind } } = member;
  // The members of a map have their numbers for names.
  if (!isJoin(member)) return /^\d+$/.test(name) ? `${kind}[${name}]` : name || kind;
  const { need, upstream_count: all } = member;
  return need === 1 ? `First of ${all}` : need ? `${need} of ${all}` : `All of ${all}`;
}

/** How it stands with a member of a flow, in a few words. */
export function briefly(member, { members, reasons, held }) {
  const { execution, upstreams, upstream_count: all, child_count: parts } = member;
  const { public_state: state, started_at_ms: started, completed_at_ms: ended } = execution;
  const took = !isJoin(member) && tookOf(execution, ended);
  if (FAILED.has(state) && execution.failure) return execution.failure.message.split("\n")[0];
  if (state === "completed" && took) return took;
  if (ENDED.has(state)) return word(state);
  if (state === "active") return progressText(execution.progress ?? {}) || word(state);
  if (heldOf(execution, held)) return held.get(execution.execution_id).text;
  if (state === "delayed" && execution.not_before_ms) return startText(execution);
  if (state !== "waiting_children") return whyItWaits(execution, reasons?.get(execution.execution_id)) || word(state);
  if (parts && started) return `Running, ${counted(parts, "member")}`;
  const open = upstreams.map((id) => members.get(id)).filter((upstream) => upstream?.execution.public_state !== "completed");
  if (all > upstreams.length || !open.length) return "Waits for others";
  return open.length === 1 && open[0] ? `Waits for ${nameOf(open[0])}` : `Waits for ${open.length} of ${all}`;
}

/** `{ state, text }` of a waiting member by the runs that hold it up; the member's own state may be newer. */
const heldOf = ({ execution_id: id, public_state: state }, held) => ["suspended", "waiting_children"].includes(state) && held?.get(id);

/** Count members by state, the worst first. */
export function countStates(members) {
  const counts = new Map();
  for (const { execution: { public_state: state } } of members) counts.set(state, (counts.get(state) ?? 0) + 1);
  const rank = (state) => (FAILED.has(state) ? 0 : state === "active" ? 1 : ENDED.has(state) ? 3 : 2);
  return [...counts].sort(([one], [other]) => rank(one) - rank(other));
}

/**
 * Draw a workflow. `look` is the reader's setting: `{ at }`, the scroll position, and `change` changes
 * it; `chosen` is the key of the card whose members are listed, `choose` chooses another; `fold(member)` folds a workflow
 * in it, or unfolds it.
 */
export function graph(flow, flows, { look, change, chosen, choose, fold }) {
  const whole = place(flow, flows);
  const left = (look.at ?? 0) * STEP;
  const sight = { from: left - BESIDE, until: left + SIGHT + BESIDE };
  const scroll = ({ currentTarget }) => {
    const at = Math.floor(currentTarget.scrollLeft / STEP);
    if (at !== (look.at ?? 0)) change({ at });
  };
  return h("section.flow", { "aria-label": "Graph" },
    whole.width > WIDE && h("div.actions", [["failed", "Go to a failed member"], ["active", "Go to a running member"]].map(([state, text]) => finder(whole, state, text))),
    h("div.graph", { tabindex: "0", role: "group", "aria-label": "Members and their dependencies", onscroll: scroll },
      h("div.canvas", { style: sizeOf(whole) }, inside(whole, sight, { flows, chosen, choose, fold }))));
}

/** A button that brings the first card into sight that has a member in this state. */
function finder({ flow, cards }, state, text) {
  const found = cards.find(({ card }) => card.ids.some((id) => flow.members.get(id).execution.public_state === state));
  const show = () => document.querySelector(".graph").scrollTo({ left: found.left - STEP / 2 });
  return found && button(text, show, "plain small");
}

const px = (value) => `${Math.round(value)}px`;
const sizeOf = ({ width, height }) => ({ width: px(width), height: px(height) });

/** The visible part of a workflow: its links, and its cards before them. */
function inside({ flow, width, height, cards, links }, { from, until }, tools) {
  const isSeen = (left, right) => right > from && left < until;
  return [
    h("svg", { width: Math.round(width), height: Math.round(height), "aria-hidden": "true" },
      links.filter((link) => isSeen(link.from.left, link.to.left)).map((link) => linkView(link, flow))),
    cards.filter(({ card, left, width: wide }) => !card.isLane && isSeen(left, left + wide)).map((each) =>
      cardView(each, flow, { from: from - each.left, until: until - each.left }, tools)),
  ];
}

function linkView({ from, to, sources }, { members }) {
  const states = new Set(sources.flatMap(({ ids }) => ids.map((id) => members.get(id).execution.public_state)));
  const kind = [...states].some((state) => FAILED.has(state)) ? "bad" : states.size === 1 && states.has("completed") ? "done" : null;
  const [x1, y1] = [from.right, from.top + middleOf(from)];
  const [x2, y2] = [to.left, to.top + middleOf(to)];
  const bend = Math.min(60, (x2 - x1) * 0.55);
  const through = to.card.isLane ? `H${x2 + to.width}` : "";
  return h("path", { class: kind, d: `M${from.left + from.width} ${y1}H${x1}C${x1 + bend} ${y1} ${x2 - bend} ${y2} ${x2} ${y2}${through}` });
}

/** Links meet a card in its middle, and an unfolded flow at its title. */
const middleOf = ({ height, inner }) => (inner ? 25 : height / 2);

function cardView({ card, left, top, width, height, inner }, flow, sight, tools) {
  const style = { left: px(left), top: px(top), ...sizeOf({ width, height }) };
  if (card.ids.length > 1) return groupView(card, flow, style, tools);
  const member = flow.members.get(card.ids[0]);
  const { execution } = member;
  const held = heldOf(execution, flow.held);
  const state = held ? held.state : execution.public_state;
  const isLive = !held && state === "waiting_children" && execution.started_at_ms;
  const shown = { key: card.key, class: `node ${isLive ? "live" : tone(state)} ${isLive || tone(state) !== "calm" ? "" : "idle"}`, style };
  const name = nameOf(member);
  const about = briefly(member, flow);
  const text = [
    h("span.name", sign(isLive ? "active" : state), h("span", { dir: "auto" }, name)),
    h("small", { dir: "auto", title: about }, about),
  ];
  if (isJoin(member)) return h("div", { ...shown, class: `${shown.class} join` }, text);
  const percent = state === "active" && execution.progress?.percent;
  const link = h("a", { href: toRun(execution), title: `${name}, ${execution.kind}` }, text,
    percent > 0 && h("progress", { max: 100, value: percent, "aria-label": "Progress" }));
  if (!isFlow(execution) || !member.child_count) return h("div", shown, link);
  const folding = button(inner ? "Fold" : "Unfold", () => tools.fold(member), "plain small",
    { "aria-expanded": String(Boolean(inner)), "aria-label": `${inner ? "Fold" : "Unfold"} ${name}` });
  const within = inner && h("div.canvas", { style: { ...sizeOf(inner), left: px(inner.left), top: px(inner.top) } },
    inside(inner, { from: sight.from - inner.left, until: sight.until - inner.left }, tools));
  return h("div", { ...shown, class: `${shown.class} whole ${inner ? "unfolded" : ""}` }, link, folding, within);
}

/** Many of a kind: how many are in which state. Choosing it lists them. */
function groupView(card, flow, style, { chosen, choose }) {
  const counts = countStates(card.ids.map((id) => flow.members.get(id)));
  const name = card.kind || "Other tasks";
  const about = counts.map(([state, count]) => `${number(count)} ${word(state).toLowerCase()}`).join(", ");
  const [[worst]] = counts;
  return h("button", {
    type: "button", key: card.key, style, class: `node group ${tone(worst)}`, title: about,
    "aria-pressed": String(chosen === card.key), onclick: () => choose(card, flow),
  },
  h("span.name", h("span", { dir: "auto" }, name), h("b", `× ${number(card.ids.length)}`)),
  h("small", counts.slice(0, SIGNS_MAX).map(([state, count]) =>
    h("span.some", sign(state), number(count), h("span.hidden", word(state).toLowerCase())))));
}
