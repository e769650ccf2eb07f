// One run: where it is, what it is waiting for or why it failed, and what can be done about it.
import { button, performing } from "./actions.js";
import { get, path, search } from "./api.js";
import { h, render } from "./dom.js";
import { age, awaited, phaseOf, time, took } from "./format.js";
import { polled } from "./poll.js";
import { signalForms, toolbar } from "./run-actions.js";
import { logView, publishedValues, streamView } from "./run-live.js";
import runRecords from "./run-records.js";
import steps from "./steps.js";
import flowTree from "./tree.js";
import { block, code, facts, link, runLink, section, state, value } from "./ui.js";

export default function runPage(main, { name, query, signal }) {
  const tree = flowTree(name, query, signal);
  const views = [streamView(name, signal), logView(name, signal)];
  const details = h("div");
  let records = {};
  main.append(polled(signal, 1000, async () => {
    const run = await get(path`v1/runs/${name}`, signal);
    for (const view of views) view.update(run);
    const stage = `${run.state} ${run.steps?.length} ${run.rounds}`;
    if (records.stage !== stage) records = { stage, draw: await runRecords(run, signal) };
    const [published, calls] = run.flow ? await Promise.all([publishedValues(run, signal), tree(run)]) : [];
    render(details, run.traceback && section("Traceback", block(run.traceback)), records.draw(), printed(run), command(`dida show ${run.run}`));
    return [toolbar(run), explanation(run), summary(run), published, steps(run), calls];
  }), ...views.map((view) => view.element), details);
}

function explanation(run) {
  const message = (key, tone, ...content) => h("div", { className: `message ${tone}`, "data-key": key }, content);
  return [
    run.reason && message("reason", "", h("pre", { role: "alert", tabIndex: 0 }, run.reason),
      run.phase === "parked" && h("p", {}, "The flow is parked. Fix or roll back its code, then retry it."),
      run.state === "failed" && run.parent && h("p", {}, "This is a call of a flow. To run it again, retry ", link(path`runs/${run.parent}`, "the flow"), "."),
      run.retry_problem && !run.archived && h("p", {}, "It cannot be retried, because ", h("bdi", {}, run.retry_problem), "."),
      run.failed_compensations && h("p", {}, "Retry runs the failed compensations again: ", run.failed_compensations.map((id) => [runLink(id), " "]))),
    run.archived && message("archived", "warning", h("p", {}, "This run is archived, so it is too old to retry.", run.cut && " Long values are cut.")),
    run.warnings && message("warnings", "warning", run.warnings.map((text) => h("p", {}, "Warning: ", h("bdi", {}, text)))),
    run.last_error && message("error", "warning", h("p", {}, "Retrying. The last attempt ", h("bdi", {}, run.last_error))),
    run.waiting_for && run.phase !== "parked" && message("wait", "warning", h("p", {}, "Waiting for ", h("bdi", {}, awaited(run))), signalForms(run)),
  ];
}

function summary(run) {
  const open = run.state === "going on";
  return h("div", { className: "sheet", "data-key": "summary" }, facts("facts", {
    state: state(phaseOf(run)),
    flow: run.flow && (run.remaining?.[0] ?? run.steps.map((step) => step.operator).join(" → ")),
    submitted: run.start > 0 && time(run.start),
    elapsed: open && run.start > 0 && age(run.start),
    duration: !open && took(run.ms || null),
    "code version": run.code ? link("operators", code(run.code)) : run.phase === "queued" ? "chosen at start" : "worker's folder",
    queue: run.queue && link("queues", run.queue),
    "queue key": run.queue_key,
    "unique key": run.unique,
    tags: run.tags && Object.entries(run.tags).map((pair) => [link(`runs${search({ tag: pair.join("=") })}`, pair.join("=")), " "]),
    priority: run.priority,
    schedule: run.schedule && link("schedules", run.schedule),
    application: !run.schedule && run.application,
    parent: run.parent && runLink(run.parent),
  }), facts("facts long", { input: run.input ? value(run.input) : "–", output: run.output_blob ? `too large to show: ${run.output_blob}` : run.output && value(run.output) }));
}

function printed(run) {
  const found = [...(run.steps ?? []).map((step, at) => [`${at} ${step.operator}`, step.printed]), [run.operator, run.printed]].filter(([, text]) => text);
  return found.length > 0 && section("Printed", found.map(([name, text]) => h("details", { open: found.length < 3 }, h("summary", {}, name), block(text))));
}

function command(text) {
  const copy = performing(() => navigator.clipboard.writeText(text).then(() => "Copied."));
  return section("Command line", h("p", {}, h("code", {}, text), " ", navigator.clipboard && button("Copy", copy)));
}
