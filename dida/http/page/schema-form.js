// Form fields from a JSON Schema. A field is { element, read, write }. Its value is JSON text, or "" if it is unset.
// Values stay text throughout, because JavaScript would round large integers.
import { exactly } from "./api.js";
import { h } from "./dom.js";
import { FORMATS, mismatch, resolved } from "./schema-check.js";

const MAX_DEPTH = 4;
const PATTERNS = { integer: "-?(0|[1-9]\\d*)", number: "-?(0|[1-9]\\d*)(\\.\\d+)?([eE][+\\-]?\\d+)?" };
const EXAMPLES = { array: "[…]", object: '{"key": …}' };

/** A field whose value is any text. Until it is edited, it keeps the line ends that a browser would change. */
export function rawField() {
  const input = h("textarea", { rows: 4, spellcheck: false });
  let [written, shown] = ["", ""];
  return {
    element: h("label", {}, "Input", input),
    read: () => (input.value === shown ? written : input.value),
    write(text) {
      input.value = written = text;
      shown = input.value;
    },
  };
}

/** The field for a run's input. Plain text, and input without a schema, is passed on as typed. */
export function inputField(schema = {}, required = true) {
  if (Object.keys(schema).length && (schema.type !== "string" || schema.enum || schema.format)) return field(schema, "Input", required, schema.$defs, 0);
  const text = rawField();
  if (required || schema.type !== "string") return text;
  const isEmpty = h("input", { type: "checkbox" });
  return {
    ...text,
    element: h("div", {}, text.element, h("label", { className: "inline" }, isEmpty, "Empty text instead of the default, if it is blank")),
    isUnset: () => !text.read() && !isEmpty.checked,
    write(given, isUnset) {
      text.write(given);
      isEmpty.checked = !given && !isUnset;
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
  const schema = resolved(options.length === 1 ? { ...options[0], ...declared } : declared, definitions);
  const mandatory = required && !nullable;
  if (schema.properties && mandatory && depth < MAX_DEPTH) return group(schema, name, definitions, depth);

  const [input, kind] = control(schema);
  const isString = schema.type === "string" && !schema.enum;
  const isText = isString && !schema.format;
  const blank = mandatory && isText ? '""' : required && nullable ? "null" : "";
  // A blank field has one meaning. The other values that nobody can type are choices.
  const choices = [nullable && !required && ["null", "None"], isText && !mandatory && ['""', "Empty text"]].filter(Boolean)
    .map(([json, label]) => ({ json, label, box: h("input", { type: "checkbox", onchange: ({ target }) => choose(target.checked && json) }) }));
  const chosen = () => choices.find((each) => each.box.checked)?.json;
  const read = () => chosen() ?? (input.value ? (isString ? JSON.stringify(input.value) : input.value) : blank);
  const message = h("div", { className: "failed small" });

  function choose(json) {
    for (const each of choices) each.box.checked = each.json === json;
    input.disabled = Boolean(chosen());
    check();
  }

  function check() {
    let problem;
    try {
      problem = input.value && !chosen() ? mismatch(JSON.parse(read()), declared, definitions) : "";
    } catch (caught) {
      problem = PATTERNS[schema.type] ? `Expected ${schema.type === "integer" ? "an integer" : "a number"}.` : `Invalid JSON: ${caught.message}`;
    }
    input.setCustomValidity(problem);
    message.textContent &&= problem;
  }

  Object.assign(input, { required: mandatory && (!isText || schema.minLength > 0), oninput: check, oninvalid: () => { message.textContent = input.validationMessage; } });
  const hints = [kind, "minimum" in schema && `at least ${schema.minimum}`, "maximum" in schema && `at most ${schema.maximum}`,
    "default" in schema ? `default ${JSON.stringify(schema.default)}` : !mandatory && "optional", schema.description];
  return {
    element: h("div", { "data-key": name }, h("label", {}, h("span", {}, h("b", {}, name), " ", hints.filter(Boolean).join(", ")), input), message,
      choices.length > 0 && h("div", { className: "choices" }, choices.map((each) => h("label", { className: "inline" }, each.box, each.label)))),
    read,
    write(json) {
      const isTyped = json && json !== blank && !choices.some((each) => each.json === json);
      input.value = isTyped ? (isString ? JSON.parse(json) : json) : "";
      choose(json);
    },
  };
}

function group(schema, name, definitions, depth) {
  const fields = Object.entries(schema.properties).map(([key, each]) => [key, field(each, key, schema.required?.includes(key) ?? false, definitions, depth + 1)]);
  return {
    element: h("fieldset", { className: "stacked" }, h("legend", {}, name), fields.map(([, each]) => each.element)),
    read: () => `{${fields.filter(([, each]) => each.read()).map(([key, each]) => `${JSON.stringify(key)}: ${each.read()}`).join(", ")}}`,
    write(text) {
      const found = exactly(text || "{}");
      for (const [key, each] of fields) each.write(Object.hasOwn(found, key) ? JSON.stringify(found[key]) : "");
    },
  };
}

function control({ type, format, enum: choices = type === "boolean" && [true, false], minLength, maxLength }) {
  if (choices) return [h("select", {}, h("option"), choices.map((each) => h("option", { value: JSON.stringify(each) }, String(each))))];
  if (type === "string" && format) return [h("input", { placeholder: FORMATS[format]?.[0] }), format];
  if (type === "string") return [h("textarea", { className: "text", rows: 1, minLength, maxLength }), "text"];
  if (PATTERNS[type]) return [h("input", { pattern: PATTERNS[type], title: type }), type];
  return [h("textarea", { rows: 2, spellcheck: false, placeholder: EXAMPLES[type] }), type ? `JSON ${type}` : "JSON"];
}
