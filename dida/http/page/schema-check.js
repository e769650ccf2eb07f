// Checks a JSON value against a JSON Schema. Whatever it does not know passes, and is left to the task.
import { plural } from "./format.js";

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
  return /^(?!0000)\d{4}-\d\d-\d\d$/.test(text) && !Number.isNaN(time) && new Date(time).toISOString().startsWith(text);
}
const isTime = (text) => /^([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d+)?(Z|[+-]([01]\d|2[0-3]):?[0-5]\d)?$/i.test(text);
const hasZone = (text) => /:\d\d(\.\d+)?(Z|[+-][\d:]+)$/i.test(text);
const withSeconds = (text) => text.replace(/^\d\d:\d\d(?![:\d])/, "$&:00");
const matching = (pattern) => (text) => pattern.test(text);

const uuid = (version) => ({
  name: `uuid${version}`,
  example: `123e4567-e89b-${version || 1}2d3-a456-426614174000`,
  test: (text) => /^[\da-f]{8}(-?)([\da-f]{4}\1){3}[\da-f]{12}$/i.test(text) && text.replaceAll("-", "").startsWith(version, 12),
});

const TIME = { name: "time", example: "12:00:00", test: isTime, complete: withSeconds };
const DATE_TIME = {
  name: "date-time",
  example: "2030-12-31T12:00:00Z",
  test: (text) => isDate(text.slice(0, 10)) && /[T ]/i.test(text[10]) && isTime(text.slice(11)),
  complete: (text) => text.replace(/^(\d{4}-\d\d-\d\d)(?:[T ](.+))?$/i, (all, day, clock = "00:00") => `${day}T${withSeconds(clock)}`),
};

/** For each format, its name, an example and a test. `complete` adds what people leave out, as Python's `fromisoformat` does. */
export const FORMATS = {
  date: { name: "date", example: "2030-12-31", test: isDate },
  time: TIME,
  "partial-time": TIME,
  "iso-time": TIME,
  "date-time": DATE_TIME,
  "iso-date-time": DATE_TIME,
  duration: { name: "duration", example: "PT10M", test: matching(/^[+-]?P(?=.)(\d+D)?(T(?=.)(\d+H)?(\d+M)?(\d+(\.\d+)?S)?)?$/) },
  decimal: { name: "decimal", example: "12.50", test: matching(/^[+-]?((\d+\.?\d*|\.\d+)(e[+-]?\d+)?|inf(inity)?|nan)$/i) },
  ...Object.fromEntries(["", 1, 3, 4, 5, 6, 7, 8].map((version) => [`uuid${version}`, uuid(version)])),
  ipv4: { name: "dotted address", example: "192.0.2.1", test: matching(/^((25[0-5]|(2[0-4]|1\d|[1-9])?\d)(\.(?!$)|$)){4}$/) },
  uri: { name: "URL", example: "https://example.com/", test: (text) => URL.canParse(text) },
};

/** Python's patterns differ from JavaScript's outside ASCII and at line ends, and some have no counterpart. Those pass. */
function fitsPattern(text, pattern) {
  try {
    return /[^ -~]/.test(text) || new RegExp(pattern, "u").test(text);
  } catch {
    return true;
  }
}

const sizeOf = (found) => (typeof found === "string" ? [...found] : Object.keys(found)).length;
const sizeLimits = (type, least, most, noun) => ({
  [least]: [type, (found, limit) => sizeOf(found) >= limit, (limit) => `at least ${plural(limit, noun)}`],
  [most]: [type, (found, limit) => sizeOf(found) <= limit, (limit) => `at most ${plural(limit, noun)}`],
});

/** For each keyword that limits a value: the type to which it applies, its test, and what it expects. */
const LIMITS = {
  minimum: ["number", (found, limit) => found >= limit, (limit) => `at least ${limit}`],
  maximum: ["number", (found, limit) => found <= limit, (limit) => `at most ${limit}`],
  exclusiveMinimum: ["number", (found, limit) => found > limit, (limit) => `more than ${limit}`],
  exclusiveMaximum: ["number", (found, limit) => found < limit, (limit) => `less than ${limit}`],
  multipleOf: ["number", (found, step) => Math.abs(found / step - Math.round(found / step)) < 1e-6, (step) => `a multiple of ${step}`],
  "x-decimal-places": ["number", (found, places) => Number(found.toFixed(places)) === found, (places) => `at most ${plural(places, "decimal place")}`],
  ...sizeLimits("string", "minLength", "maxLength", "character"),
  ...sizeLimits("array", "minItems", "maxItems", "item"),
  ...sizeLimits("object", "minProperties", "maxProperties", "key"),
  pattern: ["string", fitsPattern, (pattern) => `a text that matches ${pattern}`],
  contentEncoding: ["string", (found) => found.length % 4 === 0 && /^[A-Za-z\d+/]*={0,2}$/.test(found), (name) => name],
  "x-time-zone": ["string", (found, isNeeded) => hasZone(found) === isNeeded, (isNeeded) => (isNeeded ? "a time zone, such as Z or +01:00" : "no time zone")],
};
const limitsOf = (schema) => Object.entries(LIMITS).filter(([keyword]) => keyword in schema).map(([keyword, [type, test, expected]]) =>
  ({ text: expected(schema[keyword]), isBroken: (found) => TYPES[type](found) && !test(found, schema[keyword]) }));

/** A schema's limits in words. */
export const limitTexts = (schema) => limitsOf(schema).map((each) => each.text);

export const resolved = (schema, definitions) => ({ ...definitions?.[schema.$ref?.split("/").at(-1)], ...schema });

/** Pydantic's decimal is a number with limits, or any string. As a number, it can be checked, and it keeps its digits all the same. */
export function asNumber(schema) {
  const { anyOf, ...rest } = schema;
  const number = schema.format === "decimal" && anyOf?.find((each) => each.type === "number");
  return number ? { ...rest, ...number } : schema;
}

/** What is wrong with a value, or "". */
export function mismatch(found, declared, definitions, place = "") {
  const schema = resolved(declared, definitions);
  const { type, anyOf = schema.oneOf, items, prefixItems, properties = {}, additionalProperties, required = [], enum: choices = "const" in schema && [schema.const] } = schema;
  const expected = (what) => `Expected ${what}${place && ` at ${place}`}.`;
  if (anyOf) {
    const problems = anyOf.map((each) => mismatch(found, each, definitions, place));
    if (problems.every(Boolean)) return problems[0];
  }
  if (TYPES[type] && !TYPES[type](found)) return expected(`${/^[aio]/.test(type) ? "an" : "a"} ${type}`);
  if (choices && typeof found !== "object" && !choices.includes(found)) return expected(`one of ${JSON.stringify(choices)}`);
  const format = FORMATS[schema.format];
  if (typeof found === "string" && format && !format.test(found)) return expected(`a ${format.name} such as ${format.example}`);
  const broken = limitsOf(schema).find((each) => each.isBroken(found));
  if (broken) return expected(broken.text);
  if (!TYPES.array(found) && !TYPES.object(found)) return "";

  const missing = required.find((name) => !Object.hasOwn(found, name));
  if (missing) return expected(`the field ${missing}`);
  for (const [key, each] of Object.entries(found)) {
    const part = TYPES.array(found) ? prefixItems?.[key] ?? items : Object.hasOwn(properties, key) ? properties[key] : additionalProperties;
    const problem = part === false ? expected(`no field ${key}`) : part && mismatch(each, part, definitions, `${place}[${key}]`);
    if (problem) return problem;
  }
  return "";
}
