// What is stuck and why: problems with schedulers, queues and schedules, and the runs that are in progress.
import { get, listRuns } from "./api.js";
import { callOf } from "./calls.js";
import { h } from "./dom.js";
import { cause, count, elapsed, phaseOf, plural, took } from "./format.js";
import { polled } from "./poll.js";
import { link, runLink, runsLink, section, state, table } from "./ui.js";

const PHASES = ["parked", "compensating", "waiting", "running"];
const SAMPLE = 200; // runs of each phase
const SHOWN = 8;
const LONG_WAIT = 60;

const warning = (...text) => h("p", { className: "message warning" }, text);

export const schedulerNotes = (nodes) =>
  nodes.filter((node) => node.role === "scheduler").map((node) => node.notes?.map((text) => warning(link("nodes", node.id), `: ${text}`)));

/** `onCounted` gets the sum of the counts that are shown. It is not exact if a phase has more runs than are sampled. */
export function inProgress(signal, onCounted) {
  async function sample(phase) {
    const runs = [];
    for await (const page of listRuns({ state: "going on", phase }, SAMPLE, signal)) runs.push(...page.runs);
    return runs;
  }
  return polled(signal, 3000, async () => {
    const [{ queues }, { schedules }, newestQueued, ...samples] = await Promise.all([get("v1/queues", signal), get("v1/schedules", signal), sample("queued"), ...PHASES.map(sample)]);
    const urgency = (run) => [run.reason, run.last_error, run.signals, true].findIndex(Boolean);
    const runs = [...new Map(samples.flat().map((run) => [run.run, run])).values()].sort((a, b) => urgency(a) - urgency(b) || a.start - b.start);
    const queued = queues.reduce((sum, each) => sum + each.queued, 0) + newestQueued.filter((run) => !run.durable).length;
    onCounted({ total: samples.flat().length + queued, isExact: samples.every((each) => each.length < SAMPLE) });
    const delayed = queues.reduce((sum, each) => sum + (each.delayed ?? 0), 0);
    const totals = PHASES.flatMap((phase, at) => {
      const heldUp = samples[at].filter((run) => run.stage).length;
      const shown = (total) => (total && samples[at].length >= SAMPLE ? `${total}+` : total);
      return [[phase, shown(samples[at].length - heldUp)], [phase, shown(heldUp), "waiting for a worker"]];
    });
    totals.push(["queued", queued - delayed], ["queued", delayed, "scheduled"]);
    return [
      queues.filter((it) => (it.paused && it.due) || it.late > LONG_WAIT).sort((a, b) => b.late - a.late).slice(0, SHOWN).map((it) =>
        warning("Queue ", link("queues", it.name), ` is ${it.paused ? "paused" : "backed up"} with ${plural(it.due, "run")}.`, it.late > 0 && ` The oldest has waited ${took(1000 * it.late)}.`)),
      schedules.filter((it) => it.problem).slice(0, SHOWN).map((it) => warning("Schedule ", link("schedules", it.name), ` cannot start runs: ${it.problem}`)),
      schedules.filter((it) => it.last_outcome === "failed" && !it.paused).slice(0, SHOWN).map((it) => warning("The last finished run of schedule ", link("schedules", it.name), " failed.")),
      section("In progress",
        h("div", { className: "chips" }, totals.filter(([, total]) => total).map(([phase, total, label = phase]) => runsLink({ state: label === "scheduled" ? label : phase }, state(label), ` ${count(total)}`))),
        table(["run", "state", "queue", "call:text code call", "details:text", "duration:number"],
          runs.slice(0, SHOWN).map((run) => [runLink(run.run), state(phaseOf(run)), run.queue, callOf(run), cause(run), elapsed(run)]), "Nothing is running or waiting.")),
    ];
  }, { steady: true });
}
