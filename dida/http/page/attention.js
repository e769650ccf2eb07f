// What is stuck and why: problems with schedulers, queues and schedules, and the runs that are in progress.
import { get, listRuns } from "./api.js";
import { callOf } from "./calls.js";
import { h } from "./dom.js";
import { cause, count, elapsed, isPausing, phaseOf, plural, took } from "./format.js";
import { polled } from "./poll.js";
import { link, note, runLink, runsLink, scheduleLink, section, state, table } from "./ui.js";

const PHASES = ["parked", "compensating", "waiting", "running"];
const SAMPLE = 200; // runs of each phase
const SHOWN = 8;
const CATALOG_AGE = 60000; // listing operators asks every worker
const LONG_WAIT = 60;

const warning = (...text) => h("p", { className: "message warning" }, text);

export const schedulerNotes = (nodes) =>
  nodes.filter((node) => node.role === "scheduler").map((node) => node.notes?.map((text) => warning(link("nodes", node.id), `: ${text}`)));

/** `onCounted` gets the sum of the counts that are shown. It is not exact if a phase has more runs than are sampled. */
export function inProgress(signal, onCounted) {
  async function sample(phase, operator) {
    const runs = [];
    for await (const page of listRuns({ state: "going on", phase, operator }, SAMPLE, signal)) runs.push(...page.runs);
    return runs;
  }

  let catalog = { loaded: 0 };
  /** The waiting runs of each workflow, which a full sample of tasks in backoff would hide. */
  async function waitingFlows() {
    if (Date.now() > catalog.loaded + CATALOG_AGE) catalog = { ...(await get("v1/operators", signal)), loaded: Date.now() };
    const runs = [];
    for (const { operator } of catalog.operators.filter((each) => each.flow)) runs.push(...(await sample("waiting", operator)));
    return runs;
  }

  return polled(signal, 3000, async () => {
    const [{ queues }, { schedules }, newestQueued, ...samples] = await Promise.all([get("v1/queues", signal), get("v1/schedules?only=troubled&limit=100", signal), sample("queued"), ...PHASES.map((phase) => sample(phase))]);
    const flows = samples[PHASES.indexOf("waiting")].length < SAMPLE ? [] : await waitingFlows();
    const urgency = (run) => [run.reason, run.last_error, true].findIndex(Boolean);
    const runs = [...new Map([...samples.flat(), ...flows].map((run) => [run.run, run])).values()].sort((a, b) => urgency(a) - urgency(b) || a.start - b.start);
    const shown = [...runs.filter((run) => run.signals).slice(0, SHOWN), ...runs.filter((run) => !run.signals).slice(0, SHOWN)];
    const others = runs.filter((run) => !shown.includes(run));
    const signalled = others.filter((run) => run.signals).length;
    const isExact = samples.every((each) => each.length < SAMPLE);
    const queued = queues.reduce((sum, each) => sum + each.queued, 0) + newestQueued.filter((run) => !run.durable).length;
    onCounted({ total: samples.flat().length + queued, isExact });
    const delayed = queues.reduce((sum, each) => sum + (each.delayed ?? 0), 0);
    const totals = PHASES.flatMap((phase, at) => {
      const heldUp = samples[at].filter((run) => run.stage).length;
      const pausing = samples[at].filter((run) => !run.stage && isPausing(run)).length;
      const label = (total) => (total && samples[at].length >= SAMPLE ? `${total}+` : total);
      return [[phase, label(samples[at].length - heldUp - pausing)], [phase, label(heldUp), "waiting for a worker"], [phase, label(pausing), "waiting for a retry"]];
    });
    totals.push(["queued", queued - delayed], ["queued", delayed, "scheduled"]);
    return [
      queues.filter((it) => (it.paused && it.due) || it.late > LONG_WAIT).sort((a, b) => b.late - a.late).slice(0, SHOWN).map((it) =>
        warning("Queue ", link("queues", it.name), ` is ${it.paused ? "paused" : it.held_by ? "held" : "backed up"} with ${plural(it.due, "run")}.`, it.late > 0 && ` The oldest has waited ${took(1000 * it.late)}.`)),
      schedules.filter((it) => it.problem).slice(0, SHOWN).map((it) => warning("Schedule ", scheduleLink(it.name), ` cannot start runs: ${it.problem}`)),
      schedules.filter((it) => it.last_outcome === "failed" && !it.paused).slice(0, SHOWN).map((it) => warning("The last finished run of schedule ", scheduleLink(it.name), " failed.")),
      section("In progress",
        h("div", { className: "chips" }, totals.filter(([, total]) => total).map(([phase, total, label = phase]) => runsLink({ state: label === "scheduled" ? label : phase }, state(label), ` ${count(total)}`))),
        table(["run", "state", "queue", "call:text code call", "details:text", "duration:number"],
          shown.map((run) => [runLink(run.run), state(phaseOf(run)), run.queue, callOf(run), cause(run), elapsed(run)]), "Nothing is running or waiting."),
        others.length > 0 && note(runsLink({ state: "going on" }, `${isExact ? "" : "At least "}${count(others.length)} more`), signalled > 0 && `, ${count(signalled)} of them waiting for a signal or request`)),
    ];
  }, { steady: true });
}
