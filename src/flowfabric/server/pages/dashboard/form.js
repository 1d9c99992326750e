// A form for the input of a task: a control for each argument by its type, and JSON where no control fits.

import { h } from "./dom.js";
import { parse } from "./json.js";
import { choice } from "./parts.js";

const LONG = 70;
const DEEP = 4;
const BLANK = { string: "...", integer: 0, number: 0, boolean: false, array: [], object: {} };
const written = (value) => JSON.stringify(value, null, 2);

/** A schema as one type: without references, and with `isNullable` for a choice between a type and null. */
function typeOf(schema, types) {
  const { $ref: ref, anyOf, ...own } = schema ?? {};
  if (ref) return typeOf({ ...types[ref.split("/").at(-1)], ...own }, types);
  if (!anyOf) return own;
  const some = anyOf.filter(({ type }) => type !== "null");
  return { ...(some.length === 1 && typeOf(some[0], types)), ...own, isNullable: some.length < anyOf.length };
}

/** A value to begin with: the default, or what says nothing yet. */
function blank(type, types, depth = 0) {
  if (type.default !== undefined) return type.default;
  if (type.isNullable) return null;
  if (type.enum) return type.enum[0];
  if (!type.properties || depth === DEEP) return structuredClone(BLANK[type.type] ?? null);
  return Object.fromEntries((type.required ?? []).map((name) => [name, blank(typeOf(type.properties[name], types), types, depth + 1)]));
}

/** What a task could be given: its required arguments, with nothing in them yet. */
export const exampleOf = ({ properties, required, types }) => Object.fromEntries(required.map((name) => [name, blank(typeOf(properties[name], types), types)]));

/**
 * The arguments of a task with their values: `{ name, type, value, isMissing }`, and those of `input` if it takes any.
 * The value is undefined for a default that JSON cannot show.
 */
function argumentsOf(task, input = {}) {
  const named = Object.entries(task?.properties ?? {}).map(([name, schema]) => {
    const type = typeOf(schema, task.types);
    if (Object.hasOwn(input, name)) return { name, type, value: input[name] };
    const isMissing = task.required.includes(name);
    return { name, type, value: isMissing ? blank(type, task.types) : type.default, isMissing };
  });
  const more = Object.entries(input).filter(([name]) => !task || (task.takesMore && !Object.hasOwn(task.properties, name)));
  return [...named, ...more.map(([name, value]) => ({ name, type: {}, value }))];
}

const isLongNumber = (value) => Boolean(JSON.isRawJSON?.(value));
const isNumber = (value) => typeof value === "number" || isLongNumber(value);

/** The control that fits a type and the value that is there; a value of another type is shown as JSON. */
function control({ type, value, isMissing }, shared) {
  if (value === undefined) return h("input.code", { ...shared, "data-as": "unset", placeholder: "JSON, or empty for the default", autocomplete: "off" });
  const { isNullable, enum: options } = type;
  const has = (...names) => names.includes(type.type) && (value === null ? isNullable : true);
  if (options?.some((one) => one === value) || (options && value === null && isNullable)) {
    return choice([...(isNullable ? [["null", "none"]] : []), ...options.map((one) => [written(one), String(one)])], { ...shared, "data-as": "json", value: written(value) });
  }
  if (typeof value === "boolean" && !isNullable) return h("input", { ...shared, "data-as": "boolean", type: "checkbox", checked: value });
  if (isNumber(value) || has("number", "integer")) {
    return h("input", {
      ...shared, "data-as": "number", type: "number", step: type.type === "integer" ? 1 : "any", min: type.minimum, max: type.maximum, required: !isNullable,
      value: isMissing || value === null ? "" : written(value),
    });
  }
  const isText = typeof value === "string" || has("string");
  // The browser would change carriage returns.
  if (!isText || value?.includes("\r")) return jsonField({ ...shared, "data-as": "json", value: written(value) });
  const text = { ...shared, "data-as": isNullable && value !== "" ? "optional" : "text", value: isMissing ? "" : value ?? "", dir: "auto", required: isMissing };
  if (value?.length > LONG || value?.includes("\n")) return h("textarea", { ...text, rows: 4 });
  return h("input", { ...text, type: type.format === "date" ? "date" : "text", placeholder: type.format === "date-time" ? "2027-01-31T09:00:00+01:00" : null, autocomplete: "off" });
}

const READ = {
  text: ({ value }) => value,
  optional: ({ value }) => value || null,
  json: ({ value }) => parse(value),
  unset: ({ value }) => (value.trim() ? parse(value) : undefined),
  // As it was typed, since long numbers are more than JavaScript can count.
  number: ({ value }) => (/^-?\d+$/.test(value) ? parse(value.replace(/^(-?)0+(?=\d)/, "$1")) : value === "" ? null : Number(value)),
  boolean: ({ checked }) => checked,
};

/** Read the input from a form with `inputFields`; raises `SyntaxError` for what is no JSON. */
export function inputFrom(form) {
  const whole = form.elements.input;
  if (whole) return parse(whole.value);
  return Object.fromEntries([...form.querySelectorAll("[data-name]")].map((element) => [element.dataset.name, READ[element.dataset.as](element)]));
}

export const problemOf = (error) => (error instanceof SyntaxError ? `That is not JSON: ${error.message}` : error.message);

/** A field for JSON, checked as it is typed. */
export function jsonField(props) {
  const check = ({ target }) => {
    try {
      parse(target.value);
      target.setCustomValidity("");
    } catch (error) {
      target.setCustomValidity(problemOf(error));
    }
  };
  return h("textarea.code", { rows: 4, spellcheck: "false", ...props, oninput: check });
}

/** What to write into a field, where its control does not say so. */
const hintOf = ({ type, value }) => [type.description, type.isNullable && "may be empty", value !== null && typeof value === "object" && !isLongNumber(value) && "JSON"].filter(Boolean).join(", ");

function field(argument, index) {
  const hint = hintOf(argument);
  const made = control(argument, { id: `field-${index}`, "data-name": argument.name });
  if (made.type === "checkbox") return h("label.check.named", { key: argument.name }, made, argument.name, hint && h("i", hint));
  return h("div.field", { key: argument.name }, h("label", { for: `field-${index}` }, argument.name, hint && h("i", hint)),
    made);
}

/**
 * Draw the fields of an input. `data` is `{ task, input }`: what the task takes, null if nobody says so, and what to begin with.
 * Whoever prefers it writes all of it as JSON.
 */
export function inputFields(data, { memory, draw }) {
  const { input } = data;
  const task = data.task?.properties ? data.task : null;
  const isObject = input?.constructor === Object;
  const found = isObject || input === undefined ? argumentsOf(task, input) : [];
  if (task && !task.takesMore && !found.length && (input === undefined || isObject)) return h("p.about", "It takes no input.");
  const isWhole = memory.isWhole || !found.length;
  const unknown = isObject ? Object.keys(input).filter((name) => !found.some((each) => each.name === name)) : [];
  const toggle = ({ target }) => {
    try {
      data.input = inputFrom(target.form);
      memory.isWhole = target.checked;
      memory.problem = null;
    } catch (error) {
      target.checked = memory.isWhole;
      memory.problem = problemOf(error);
    }
    draw();
  };
  const whole = () => written(found.length ? Object.fromEntries(found.map(({ name, value }) => [name, value])) : input ?? {});
  return [
    unknown.length > 0 && h("p.notice", `Left out, because the task no longer takes it: ${unknown.join(", ")}.`),
    isWhole
      ? h("div.field", { key: "whole" }, h("label", { for: "input" }, "Input as JSON"), jsonField({ id: "input", name: "input", rows: 10, value: whole() }))
      : found.map(field),
    found.length > 0 && h("label.check", h("input", { type: "checkbox", checked: Boolean(memory.isWhole), onchange: toggle }), "Write the input as JSON"),
  ];
}
