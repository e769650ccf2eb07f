// The runs that a run has sent.
import { get, search } from "./api.js";
import { callOf } from "./calls.js";
import { phaseOf } from "./format.js";
import { note, problem, runLink, runsLink, section, state, table } from "./ui.js";

const SHOWN = 20;
const MAX_AGE = 5000; // milliseconds

/** Return a function that loads and draws the section. */
export default function sentRuns(signal) {
  let last = {};
  return async (run) => {
    const filter = { sent_by: run.run };
    if (last.state !== run.state || performance.now() > last.time + MAX_AGE) {
      const page = await get(`v1/runs${search({ ...filter, limit: SHOWN })}`, signal).catch((error) => ({ error }));
      last = { ...page, state: run.state, time: performance.now() };
    }
    if (last.error) return section("Sent runs", problem(last.error));
    const rows = last.runs.map((each) => [runLink(each.run), state(phaseOf(each)), each.queue, callOf(each)]);
    return rows.length > 0 && section("Sent runs", table(["run", "state", "queue", "call:text code call"], rows), last.cursor && note(runsLink(filter, "All sent runs")));
  };
}
