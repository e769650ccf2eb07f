// Runs written as calls, such as shop.send_receipt(7, copy=True).
import { masked } from "./masking.js";

/** The operators of a run from a listing, or from its own route. */
export const operatorsOf = (run) => run.operators ?? [...(run.steps ?? []).map((step) => step.operator), ...(run.remaining ?? [])];

/** Where a run has `arguments`, its input may contain values that the sender has hidden. */
export const argumentsOf = (run) => masked(run.arguments ?? (messageArguments(run.input) || `(${run.input})`));
export const nameOf = (run) => operatorsOf(run).join(" → ");
export const callOf = (run) => nameOf(run) + argumentsOf(run);

/** A Celery message that "Run again" has copied comes without `arguments`. The archive may have cut its JSON. */
export function messageArguments(input = "") {
  if (!input.startsWith('{"celery_headers":')) return "";
  return [...input.matchAll(/"(?:kw)?argsrepr":"((?:[^"\\]|\\.)*)"/g)].map((found) => found[1]).join(" ") || "(…)";
}
