// Form fields from a JSON Schema. A field has `element`, `read` and `write`. Its value is JSON text, or "" if it is unset.
// Values stay text throughout, because JavaScript would round large integers.
import { exactly } from "./api.js";
import { h } from "./dom.js";
import { FORMATS, asNumber, limitTexts, mismatch, resolved } from "./schema-check.js";

const MAX_DEPTH = 4;
const PATTERNS = { integer: "-?(0|[1-9]\\d*)", number: "-?(0|[1-9]\\d*)(\\.\\d+)?([eE][+\\-]?\\d+)?" };
const EXAMPLES = { array: "[…]", object: '{"key": …}' };

/** A field whose value is any text. Until it is edited, it keeps the line ends that a browser would change. */
export function rawField(name = "Input") {
  const input = h("textarea", { rows: 4, spellcheck: false });
  let [written, shown] = ["", ""];
  return {
    input,
    element: h("label", {}, name, input),
    read: () => (input.value === shown ? written : input.value),
    write(text) {
      input.value = written = text;
      shown = input.value;
    },
  };
}

/** Let a control show its `problem()` beside it, from the first try to submit on. Returns that place, and a function that checks again. */
function checked(input, problem) {
  const message = h("div", { className: "failed small" });
  function check() {
    const text = problem();
    input.setCustomValidity(text);
    message.textContent &&= text;
  }
  Object.assign(input, { oninput: check, oninvalid: () => { message.textContent = input.validationMessage; } });
  return [message, check];
}

/**
 * The name of a task's only parameter, and whether it needs a value. Without such a parameter, that of the whole input.
 * Several parameters have the schema of an object, as has a single dataclass, so the signature tells them apart.
 */
function parameterOf(signature, schema) {
  const name = signature.match(/^\(([\p{L}\p{N}_]+): /u)?.[1];
  const [first, second] = Object.keys(schema.properties ?? {});
  if (!name || (name === first && signature.includes(`, ${second}: `))) return ["Input", true];
  return [name, !signature.replace(/'(\\.|[^'\\])*'|"(\\.|[^"\\])*"/g, "").includes(" = ")];
}

/** The field for a run's input. Plain text, and input without a schema, is passed on as typed. */
export function inputField(signature = "", schema = {}) {
  const [name, required] = parameterOf(signature, schema);
  if (schema.properties) return group(schema, name, required, schema.$defs, 0);
  if (Object.keys(schema).length && (schema.type !== "string" || schema.enum || schema.format || schema.contentEncoding)) return field(schema, name, required, schema.$defs, 0);
  const text = rawField(name);
  const isEmpty = h("input", { type: "checkbox", onchange: () => check() });
  const mayBeUnset = !required && schema.type === "string";
  const isUnset = () => mayBeUnset && !text.read() && !isEmpty.checked;
  const [message, check] = checked(text.input, () => (isUnset() ? "" : mismatch(text.read(), schema)));
  check();
  return {
    read: text.read,
    element: h("div", {}, text.element, message, mayBeUnset && h("label", { className: "inline" }, isEmpty, "Empty text instead of the default, if it is blank")),
    isUnset,
    write(given, wasUnset) {
      text.write(given);
      isEmpty.checked = !given && !wasUnset;
      check();
    },
  };
}

/** Put a text into a field. Returns false if the field cannot hold that value. */
export function fill(target, text, isUnset) {
  const sorted = (key, found) => (found?.constructor === Object ? Object.fromEntries(Object.entries(found).sort(([a], [b]) => (a < b ? -1 : 1))) : found);
  const canonical = (json) => JSON.stringify(exactly(json), sorted);
  try {
    target.write(text, isUnset);
    return !text || target.read() === text || canonical(target.read()) === canonical(text);
  } catch {
    return false; // it is no JSON
  }
}

function field(declared, name, required, definitions, depth) {
  const options = declared.anyOf?.filter((each) => each.type !== "null") ?? [];
  const nullable = options.length < declared.anyOf?.length;
  const schema = asNumber(resolved(options.length === 1 ? { ...declared, anyOf: undefined, ...options[0] } : declared, definitions));
  const mandatory = required && !nullable;
  if (schema.properties && mandatory && depth < MAX_DEPTH) return group(schema, name, true, definitions, depth);

  const [input, kind] = control(schema);
  const isString = schema.type === "string" && !schema.enum;
  const isText = isString && !schema.format;
  const blank = mandatory && isText ? '""' : required && nullable ? "null" : "";
  // A blank field has one meaning. The other values that nobody can type are choices.
  const choices = [nullable && !required && ["null", "None"], isText && !mandatory && ['""', "Empty text"]].filter(Boolean)
    .map(([json, label]) => ({ json, label, box: h("input", { type: "checkbox", onchange: ({ target }) => choose(target.checked && json) }) }));
  const chosen = () => choices.find((each) => each.box.checked)?.json;
  const typed = () => (isString ? JSON.stringify(FORMATS[schema.format]?.complete?.(input.value.trim()) ?? input.value) : input.value);
  const read = () => chosen() ?? (input.value ? typed() : blank);
  let isWanted = true; // false while the optional group around it is blank
  let mustBeTyped = false; // true in such a group, where a blank might pass for the default's text
  const [message, check] = checked(input, problem);

  function choose(json) {
    for (const each of choices) each.box.checked = each.json === json;
    input.disabled = Boolean(chosen());
    want(isWanted);
  }

  function want(yes, isStrict = mustBeTyped) {
    [isWanted, mustBeTyped] = [yes, isStrict];
    input.required = yes && mandatory && (!isText || isStrict || schema.minLength > 0);
    check();
  }

  function problem() {
    try {
      return isWanted && read() && !(input.required && !input.value) ? mismatch(JSON.parse(read()), input.value && schema.format === "decimal" ? schema : declared, definitions) : "";
    } catch (caught) {
      return PATTERNS[schema.type] ? `Expected ${schema.type === "integer" ? "an integer" : "a number"}.` : `Invalid JSON: ${caught.message}`;
    }
  }

  want(true);
  const hints = [kind, ...limitTexts(schema), "default" in schema ? `default ${JSON.stringify(schema.default)}` : !mandatory && "optional", schema.description];
  return {
    element: h("div", { "data-key": name }, h("label", {}, h("span", {}, h("b", {}, name), " ", hints.filter(Boolean).join(", ")), input), message,
      choices.length > 0 && h("div", { className: "choices" }, choices.map((each) => h("label", { className: "inline" }, each.box, each.label)))),
    read,
    want,
    isBlank: () => !input.value && !chosen(),
    write(json) {
      const isTyped = json && json !== blank && !choices.some((each) => each.json === json);
      input.value = isTyped ? (isString || (schema.format === "decimal" && json.startsWith('"')) ? JSON.parse(json) : json) : "";
      choose(json);
    },
  };
}

/** The fields of an object. If it is not `required` and all are blank, it is unset, and none of them needs a value. */
function group(schema, name, required, definitions, depth) {
  const fields = Object.entries(schema.properties).map(([key, each]) => [key, field(each, key, schema.required?.includes(key) ?? false, definitions, depth + 1)]);
  const isBlank = () => fields.every(([, each]) => each.isBlank());
  const want = (yes, isStrict) => fields.forEach(([, each]) => each.want(yes, isStrict));
  const review = () => required || want(!isBlank(), true);
  review();
  return {
    element: h("fieldset", { className: "stacked", oninput: review }, h("legend", {}, name, !required && " (leave all blank for the default)"), fields.map(([, each]) => each.element)),
    read: () => (!required && isBlank() ? "" : `{${fields.filter(([, each]) => each.read()).map(([key, each]) => `${JSON.stringify(key)}: ${each.read()}`).join(", ")}}`),
    want,
    isBlank,
    write(text) {
      const found = exactly(text || "{}");
      for (const [key, each] of fields) each.write(Object.hasOwn(found, key) ? JSON.stringify(found[key]) : "");
      review();
    },
  };
}

function control({ type, format, enum: choices = type === "boolean" && [true, false] }) {
  if (choices) return [h("select", {}, h("option"), choices.map((each) => h("option", { value: JSON.stringify(each) }, String(each))))];
  if (type === "string" && format) return [h("input", { placeholder: FORMATS[format]?.example }), FORMATS[format]?.name ?? format];
  if (type === "string") return [h("textarea", { className: "text", rows: 1 }), "text"];
  if (PATTERNS[type]) return [h("input", { pattern: PATTERNS[type], title: type }), type];
  return [h("textarea", { rows: 2, spellcheck: false, placeholder: EXAMPLES[type] }), type ? `JSON ${type}` : "JSON"];
}
