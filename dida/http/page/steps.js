// The steps of a run on a timeline: finished, current or failed, and remaining.
import { now } from "./api.js";
import { h } from "./dom.js";
import { count, isPausing, phaseOf, plural, time, took } from "./format.js";
import { shownOf } from "./masking.js";
import { stalled } from "./stream.js";
import { withoutColours } from "./text.js";
import { note, section, state, table, timeline, value } from "./ui.js";

const COLUMNS = ["#", "task", "state", "worker", "attempt:number", "timeline:bars", "duration:number", "output:text"];

export default function steps(run) {
  const all = (run.steps ?? []).map((step) => ({ ...step, phase: "done" }));
  const end = (step) => step.start + step.ms / 1000;
  const [next, ...later] = run.remaining ?? [];
  if (run.current) {
    all.push({ ...run.current, start: now() - run.current.ms / 1000, phase: phaseOf(run), progress: run.progress });
  } else if (run.operator && !run.durable) { // a plain run's failed step took the rest of its time
    const start = all.length ? end(all.at(-1)) : run.start;
    all.push({ operator: run.operator, worker: run.worker, start, ms: Math.max(0, run.ms - 1000 * (start - run.start)), phase: phaseOf(run) });
  } else if (next) {
    all.push({ operator: next, worker: run.worker, attempt: run.attempt, phase: phaseOf(run) });
  }
  const running = all.find((step) => step.phase === (run.stage === "waiting" ? "waiting" : "running"));
  const stall = running && !run.flow && stalled(running.worker, run.waiting_for);
  if (stall) Object.assign(running, { phase: "waiting", stall, progress: null });
  if (run.current && isPausing(run)) Object.assign(all.at(-1), { stall: `until ${time(run.next_attempt)}`, progress: null });
  all.push(...later.map((operator) => ({ operator, phase: run.state === "going on" ? "pending" : "not run" })));
  if (run.flow && all.length === 1) return null; // the tree says it all

  const timed = all.filter((step) => step.start);
  const axis = [Math.min(run.start, ...timed.map((step) => step.start)), Math.max(...timed.map(end))];
  const bar = (step, before) => timeline(axis, { ...step, queued: Math.max(before?.start ? end(before) : axis[0], waitedSince(run, step)), end: end(step) }, `started at ${time(step.start)}, ${took(step.ms)}`);
  const rows = all.map((step, at) => [at, step.operator, [state(step.phase), step.stall && note(step.stall), step.progress && progress(step.progress)], [step.worker, step.why && note(step.why)], step.attempt,
    step.start > 0 && bar(step, all[at - 1]), step.ms >= 0 && took(step.ms), step.output && value(shownOf(run, step.output))]);
  const used = (cells) => cells.filter((_, at) => at === 0 || rows.some((row) => [row[at]].flat().some(Boolean)));
  return section("Steps", table(used(COLUMNS), rows.map(used), "No steps are recorded."));
}

/** Neither a failed attempt nor the time until somebody retried it is time in the queue. */
function waitedSince(run, step) {
  const last = run.failed_attempts?.findLast((it) => it.time <= step.start);
  return last?.retried ? step.start : last?.time ?? 0;
}

/** The earlier attempts that have failed, if there are any. */
export function failedAttempts(run) {
  const rows = run.failed_attempts?.map((it) => [time(it.time), it.attempt, it.worker,
    [it.omitted > 0 && note(`after ${plural(it.omitted, "more failed attempt")}`), value(withoutColours(it.error)), it.retried && note("then retried by hand")]]);
  return rows && section("Earlier attempts", table(["failed at", "attempt:number", "worker", "error:text"], rows));
}

function progress({ done, total }) {
  return total ? note(h("progress", { max: total, value: done, "aria-label": "Progress" }), `${count(done)} of ${count(total)}`) : note(`${count(done)} done`);
}
