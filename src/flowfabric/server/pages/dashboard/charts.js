// Small charts of ended runs over time: one bar for each slice, with the failures at its foot in red.

import { now } from "./clock.js";
import { h } from "./dom.js";
import { clock, counted, number, when } from "./format.js";
import { time } from "./parts.js";

const HEIGHT = 72;
/** A single run is visible beside thousands. */
const LEAST = 3;

const HALF_HOUR_MS = 1_800_000;
/** Where the last day begins and how long its slices are: the same for all readers within half an hour. */
export const aDay = () => [Math.floor(now() / HALF_HOUR_MS) * HALF_HOUR_MS - 47 * HALF_HOUR_MS, HALF_HOUR_MS];

/** Draw `{ from_ms, slice_ms, completed, failed }`; `pointed` is the chosen slice, `point` chooses another, `open` lists its runs. */
export function chart(title, history, { pointed, point, open }) {
  const { from_ms: from, slice_ms: size, completed, failed } = history;
  const count = completed.length;
  const sum = (values) => values.reduce((one, other) => one + other, 0);
  const [done, bad] = [sum(completed), sum(failed)];
  const most = Math.max(1, ...completed.map((value, index) => value + failed[index]));
  const tall = (value) => (value ? Math.max(LEAST, (value / most) * (HEIGHT - 2)) : 0);
  const at = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    return Math.max(0, Math.min(count - 1, Math.floor(((event.clientX - box.left) / box.width) * count)));
  };
  const isPointed = pointed >= 0 && pointed < count;
  const current = isPointed ? pointed : count - 1;
  const press = (event) => {
    if (event.key === "Enter") open(from + current * size, size);
    const step = { ArrowLeft: -1, ArrowRight: 1, Home: -count, End: count }[event.key];
    if (!step || event.altKey || event.metaKey) return;
    event.preventDefault();
    point(Math.max(0, Math.min(count - 1, current + step)));
  };
  const start = from + pointed * size;
  return h("figure.over-time", { "aria-label": `${title}: ${counted(done + bad, "run")}, ${number(bad)} failed` },
    h("figcaption", h("h2", title),
      isPointed
        ? h("span", size < 3_600_000 && count <= 61 ? clock(start).slice(0, 5) : when(start), ": ", h("b", number(completed[pointed] + failed[pointed])), failed[pointed] > 0 && h("b.bad", `${number(failed[pointed])} failed`))
        : h("span", h("b", number(done + bad)), " ended", h("b", { class: bad ? "bad" : "none" }, bad ? `${number(bad)} failed` : "none failed"))),
    h("div", {
      role: "slider", tabindex: "0", "aria-label": `${title}, by time`, "aria-valuemin": 0, "aria-valuemax": count - 1, "aria-valuenow": current,
      "aria-valuetext": `${when(from + current * size)}: ${number(completed[current] + failed[current])} ended, ${number(failed[current])} failed`,
      // The blur may come from an update that removes the chart, which must end before the next.
      onkeydown: press, onfocus: () => point(current), onblur: () => queueMicrotask(() => point(-1)),
      onpointermove: (event) => point(at(event)), onpointerleave: () => point(-1), onclick: (event) => open(from + at(event) * size, size),
    }, h("svg", { viewBox: `0 0 ${count * 10} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" }, completed.map((value, index) => {
      const red = tall(failed[index]);
      const grey = Math.min(tall(value), HEIGHT - red);
      return h("g", { class: index === pointed ? "pointed" : null },
        h("rect.whole", { x: index * 10, y: 0, width: 10, height: HEIGHT }),
        h("rect.done", { x: index * 10 + 1.5, y: HEIGHT - red - grey, width: 7, height: grey }),
        h("rect.bad", { x: index * 10 + 1.5, y: HEIGHT - red, width: 7, height: red }));
    }))),
    h("div.axis", time(from, clock(from).slice(0, 5)), h("span", "now")));
}
