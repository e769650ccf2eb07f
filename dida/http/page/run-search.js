// The search box of the Runs page. The server matches only whole values, so a text becomes several indexed queries.
import { get, listRuns, path } from "./api.js";
import { callOf, operatorsOf } from "./calls.js";
import { cause } from "./format.js";
import { masked } from "./masking.js";

const MAX_NAMES = 20;
const RUNS_PER_QUERY = 1000;

/** The id that was looked up last, and its run. The run does not list the ids of the tasks that have joined it. */
let lookup = {};

/** `part` is in lower case. */
export const containsText = (run, part) => (lookup.text === part && lookup.run === run.run) ||
  [run.run, run.id, run.tags?.task_id, callOf(run), masked(run.input), run.application, run.queue_key, cause(run)].join(" ").toLowerCase().includes(part);

/** A text that is no valid id or name finds nothing. Any other error is reported. */
function ignoreMiss(caught) {
  if (![400, 404].includes(caught.status)) throw caught;
}

/** Like `listRuns`, for a filter with a value that the user may still be typing. */
export async function* tryListing(filter, most, signal) {
  try {
    yield* listRuns(filter, most, signal);
  } catch (caught) {
    ignoreMiss(caught);
  }
}

/** Return a function that yields pages of the runs whose id, task id or name matches a text. */
export function runSearch() {
  let catalog; // listing operators asks every worker, so it is done once
  return async function* find(text, filter, signal) {
    if (/^(r\d+(-\w+)?|k-[0-9a-f]{32}|[0-9a-f]{8}-[0-9a-f-]{27})$/.test(text)) {
      const run = await get(path`v1/runs/${text}`, signal).catch(ignoreMiss);
      if (run) lookup = { text: text.toLowerCase(), run: run.run };
      if (run) yield { runs: [{ ...run, operators: operatorsOf(run), input: (run.arguments ?? run.input).slice(0, 200) }] };
    }
    yield* tryListing({ ...filter, tag: [...filter.tag, `task_id=${text}`] }, RUNS_PER_QUERY, signal);
    yield* tryListing({ ...filter, operator: text }, RUNS_PER_QUERY, signal);
    catalog ??= await get("v1/operators", signal).catch(() => null);
    const names = (catalog?.operators ?? []).map((each) => each.operator).filter((name) => name !== text && name.toLowerCase().includes(text.toLowerCase()));
    if (!catalog || names.length > MAX_NAMES) yield { runs: [], warning: "older runs may be missing: type the whole name to find them." };
    else for (const operator of names) yield* listRuns({ ...filter, operator }, RUNS_PER_QUERY, signal);
  };
}
