// Form fields from a JSON Schema. A field is { element, read }, and `read()` returns JSON text, or "" if it is unset.
// Values stay text throughout, because JavaScript would round large integers.
import { h } from "./dom.js";

const MAX_DEPTH = 4;
const PATTERNS = { integer: "-?(0|[1-9]\\d*)", number: "-?(0|[1-9]\\d*)(\\.\\d+)?([eE][+\\-]?\\d+)?" };
const EXAMPLES = { array: "[…]", object: '{"key": …}', date: "2030-12-31", "date-time": "2030-12-31T12:00:00Z" };

/** The field for a run's input. Plain text, and input without a schema, is passed on as typed. */
export function inputField(schema = {}, { text = "", required = true } = {}) {
  if (Object.keys(schema).length && (schema.type !== "string" || schema.enum || schema.format)) return field(schema, "Input", required, schema.$defs, 0);
  const input = h("textarea", { rows: 4, value: text, spellcheck: false });
  return { element: h("label", {}, "Input", input), read: () => input.value };
}

function field(declared, name, required, definitions, depth) {
  const options = declared.anyOf?.filter((each) => each.type !== "null") ?? [];
  const nullable = options.length < declared.anyOf?.length;
  const chosen = options.length === 1 ? { ...options[0], ...declared } : declared;
  const schema = { ...definitions?.[chosen.$ref?.split("/").at(-1)], ...chosen };
  const mandatory = required && !nullable;
  if (schema.properties && mandatory && depth < MAX_DEPTH) {
    const fields = Object.entries(schema.properties).map(([key, each]) => [key, field(each, key, schema.required?.includes(key) ?? false, definitions, depth + 1)]);
    return {
      element: h("fieldset", { className: "stacked" }, h("legend", {}, name), fields.map(([, each]) => each.element)),
      read: () => `{${fields.filter(([, each]) => each.read()).map(([key, each]) => `${JSON.stringify(key)}: ${each.read()}`).join(", ")}}`,
    };
  }
  const [input, kind] = control(schema);
  input.required = mandatory;
  const hints = [kind, "minimum" in schema && `at least ${schema.minimum}`, "maximum" in schema && `at most ${schema.maximum}`,
    "default" in schema ? `default ${JSON.stringify(schema.default)}` : !mandatory && "optional", schema.description];
  const encode = schema.type === "string" && !schema.enum ? JSON.stringify : String;
  return {
    element: h("label", {}, h("span", {}, h("b", {}, name), " ", hints.filter(Boolean).join(", ")), input),
    read: () => (input.value ? encode(input.value) : required && nullable ? "null" : ""),
  };
}

function control({ type, format, enum: choices = type === "boolean" && [true, false], minLength, maxLength }) {
  if (choices) return [h("select", {}, h("option"), choices.map((each) => h("option", { value: JSON.stringify(each) }, String(each))))];
  if (type === "string") return [h("input", { placeholder: EXAMPLES[format], minLength, maxLength }), format ?? "text"];
  if (PATTERNS[type]) return [h("input", { pattern: PATTERNS[type], title: type }), type];
  return [h("textarea", { rows: 2, spellcheck: false, placeholder: EXAMPLES[type], oninput: checkJson }), type ? `JSON ${type}` : "JSON"];
}

function checkJson({ target }) {
  try {
    JSON.parse(target.value || "null");
    target.setCustomValidity("");
  } catch (caught) {
    target.setCustomValidity(`Invalid JSON: ${caught.message}`);
  }
}
