// Times, lengths, counts, ids and payloads as people read them.

import { now } from "./clock.js";
import { parse } from "./json.js";

const CLOCK = new Intl.DateTimeFormat(undefined, { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" });
const DAY = new Intl.DateTimeFormat(undefined, { day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
const WHOLE = new Intl.DateTimeFormat(undefined, { dateStyle: "full", timeStyle: "long" });
const UNITS = [["d", 86_400], ["h", 3_600], ["min", 60], ["s", 1]];

/** The reader's time zone, in which all times are shown. */
export const ZONE = new Intl.DateTimeFormat().resolvedOptions().timeZone;
/** How far a zone is from UTC: "UTC+1"; null for one that this browser does not know. */
export function offsetIn(timeZone, at = now()) {
  try {
    const parts = new Intl.DateTimeFormat("en", { timeZone, timeZoneName: "shortOffset" }).formatToParts(at);
    return parts.find(({ type }) => type === "timeZoneName").value.replace("GMT", "UTC");
  } catch {
    return null;
  }
}

/** "76 ms", "4.2 s", "3 min 20 s", "2 h 14 min", "5 d 3 h", never broken over two lines. */
export const length = (ms) => inUnits(ms).replaceAll(" ", "\u00a0");

function inUnits(ms) {
  if (ms < 1_000) return `${Math.max(0, Math.round(ms))} ms`;
  if (ms < 59_950) return `${(ms / 1_000).toFixed(ms < 9_950 ? 1 : 0)} s`;
  let left = Math.round(ms / 1_000);
  const parts = [];
  for (const [name, size] of UNITS) {
    if (left >= size || parts.length) parts.push([Math.floor(left / size), name]);
    left %= size;
  }
  return parts.slice(0, 2).filter(([number]) => number > 0).map(([number, name]) => `${number} ${name}`).join(" ");
}

/** How long a run took until now or its end. Lists know its first start alone, which says nothing once it was rerun. */
export const tookOf = ({ started_at_ms: started, replay_count: replays }, end) => (started && end && !replays ? length(end - started) : "");

/** "just now", "5 min ago", "in 2 h". */
export function ago(at) {
  const seconds = Math.round(Math.abs(now() - at) / 1_000);
  if (seconds < 2) return "just now";
  const [name, size] = UNITS.find(([, least]) => seconds >= least);
  const text = `${Math.floor(seconds / size)} ${name}`;
  return now() > at ? `${text} ago` : `in ${text}`;
}

/** Some languages have invisible marks of direction in their dates. */
const unmarked = (text) => text.replace(/[\u200e\u200f]/g, "");

/** The time of today, else with its day. */
export const when = (at) => unmarked((new Date(at).toDateString() === new Date(now()).toDateString() ? CLOCK : DAY).format(at));
export const clock = (at) => unmarked(CLOCK.format(at));
export const whole = (at) => WHOLE.format(at);

/** An instant as clocks show it, also in another time zone: "Tue 22 Dec, 06:00", with seconds if it has any. */
export function dated(at, timeZone = ZONE) {
  const second = at % 60_000 ? "2-digit" : undefined;
  return unmarked(new Date(at).toLocaleString(undefined, { timeZone, weekday: "short", day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", second, hourCycle: "h23" }));
}

/** The part of an id that people use: the beginning of its uuid. */
export const short = (id) => id.replace(/^\{.*?\}:/, "").slice(0, 8);

export const number = (value) => value.toLocaleString();
export const counted = (count, one, many = `${one}s`) => `${number(count)} ${count === 1 ? one : many}`;
/** A count that may have stopped early, or before it found any. */
export const howMany = ({ count, more }) => (!more ? number(count) : count ? `${number(count)}+` : "?");

export const line = (value) => (typeof value === "string" ? value : JSON.stringify(value));

/** A record's `input`, `result` or `payload`: text, a value of JSON, or a `Blob` of anything else. */
export function payloadOf(record, name) {
  if (name in record) return record[name];
  const bytes = Uint8Array.from(atob(record[`${name}_base64`] ?? ""), (character) => character.charCodeAt(0));
  const type = record.content_type ?? "";
  const text = () => new TextDecoder().decode(bytes);
  if (type.startsWith("application/json")) return parse(text());
  return type.startsWith("text/") ? text() : new Blob([bytes], { type });
}

/** A payload as it is shown: text as it is, JSON laid out, a `Blob` as itself. */
export const shown = (value) => (typeof value === "string" || value instanceof Blob ? value : JSON.stringify(value, null, 2));

/** A key for something that must not happen twice. */
export const randomKey = () => [...crypto.getRandomValues(new Uint8Array(12))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
