// Checks the types of a JSON value against a JSON Schema. Whatever it does not know passes, and is left to the task.

const TYPES = {
  null: (found) => found === null,
  boolean: (found) => typeof found === "boolean",
  string: (found) => typeof found === "string",
  number: (found) => typeof found === "number",
  integer: Number.isInteger,
  array: Array.isArray,
  object: (found) => typeof found === "object" && found !== null && !Array.isArray(found),
};

function isDate(text) {
  const time = Date.parse(`${text}T00:00Z`);
  return /^\d{4}-\d\d-\d\d$/.test(text) && !Number.isNaN(time) && new Date(time).toISOString().startsWith(text);
}
const isTime = (text) => /^([01]\d|2[0-3]):[0-5]\d(:[0-5]\d([.,]\d+)?)?(Z|[+-]\d\d(:?\d\d)?)?$/i.test(text);

/** For each format, an example and a test. */
export const FORMATS = {
  date: ["2030-12-31", isDate],
  time: ["12:00:00", isTime],
  "date-time": ["2030-12-31T12:00:00Z", (text) => isDate(text.slice(0, 10)) && (text.length === 10 || isTime(text.slice(11)))],
  uuid: ["123e4567-e89b-12d3-a456-426614174000", (text) => /^[0-9a-f]{32}$/i.test(text.replaceAll("-", ""))],
};

export const resolved = (schema, definitions) => ({ ...definitions?.[schema.$ref?.split("/").at(-1)], ...schema });

/** What is wrong with a value, or "". */
export function mismatch(found, declared, definitions, place = "") {
  const { type, format, anyOf, items, prefixItems, properties = {}, additionalProperties, required = [], enum: choices } = resolved(declared, definitions);
  const expected = (what) => `Expected ${what}${place && ` at ${place}`}.`;
  if (anyOf) {
    const problems = anyOf.map((each) => mismatch(found, each, definitions, place));
    return problems.every(Boolean) ? problems[0] : "";
  }
  if (TYPES[type] && !TYPES[type](found)) return expected(`${/^[aio]/.test(type) ? "an" : "a"} ${type}`);
  if (choices && typeof found !== "object" && !choices.includes(found)) return expected(`one of ${JSON.stringify(choices)}`);
  if (typeof found === "string" && FORMATS[format] && !FORMATS[format][1](found)) return expected(`a ${format} such as ${FORMATS[format][0]}`);
  if (!TYPES.array(found) && !TYPES.object(found)) return "";

  const missing = required.find((name) => !Object.hasOwn(found, name));
  if (missing) return expected(`the field ${missing}`);
  for (const [key, each] of Object.entries(found)) {
    const schema = TYPES.array(found) ? prefixItems?.[key] ?? items : Object.hasOwn(properties, key) ? properties[key] : additionalProperties;
    const problem = schema && mismatch(each, schema, definitions, `${place}[${key}]`);
    if (problem) return problem;
  }
  return "";
}
