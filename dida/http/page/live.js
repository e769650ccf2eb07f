// The overview: what is stuck, what has failed, and how the system is doing.
import { get, now as clock } from "./api.js";
import { inProgress, schedulerNotes } from "./attention.js";
import charts from "./charts.js";
import { callOf } from "./calls.js";
import { h, render } from "./dom.js";
import { count, exceptionFirst, phaseOf, time, took, shortId } from "./format.js";
import { OTHER, WINDOW, assignColours, paint } from "./lanes.js";
import { polled } from "./poll.js";
import { staleNote, watch } from "./stream.js";
import { facts, link, nodeName, runLink, runsLink, section, state, table } from "./ui.js";
import workerTable from "./workers.js";

const FAILURES = 5;
const MANY = 3000; // runs in the window from which on it is drawn once a second

export default function live(main, { query, signal }) {
  const [figures, problems, cluster] = [h("div"), h("div"), h("div", { className: "columns" })];
  const canvas = h("canvas", { role: "img" });
  const legend = h("p", { className: "legend" });
  let counted = null; // the sum of the counts under "In progress"
  main.append(staleNote(signal), figures, charts(signal, query), problems, inProgress(signal, (found) => { counted = found; }), section("Recent failures", recentFailures(signal)),
    section("Finished steps by worker", h("div", { className: "sheet" }, canvas), legend), workerTable(signal), cluster);
  const colours = new Map();
  const drawn = new Map();
  const runs = new Map();
  let nodes = [];
  const ends = []; // how many runs had ended, and when

  watch((kind, data) => {
    if (kind === "nodes") nodes = data.nodes;
    if (kind !== "runs") return;
    if (data.done < ends.at(-1)?.[1]) ends.length = 0; // another scheduler counts from the beginning
    ends.push([Date.now() / 1000, data.done, data.failed]);
    while (ends[0][0] < ends.at(-1)[0] - WINDOW) ends.shift();
    for (const run of data.runs) runs.set(run.run, run.flow ? { ...run, steps: [] } : run); // a flow occupies no worker
    for (const [id, run] of runs) if (lastActive(run) < clock() - WINDOW - 5) runs.delete(id);
  }, signal);

  /** Render only when the data has changed: this page stays open for days. */
  function update(place, data, view) {
    const text = JSON.stringify(data);
    if (drawn.get(place) === text) return;
    drawn.set(place, text);
    render(place, view(data));
  }

  function draw() {
    const now = clock();
    const [times, operators] = [new Float64Array(runs.size), new Set()];
    const workers = new Set(nodes.filter((node) => node.role === "worker").map((node) => node.id));
    let ended = 0;
    for (const run of runs.values()) { // there may be thousands, four times a second, so avoid temporary arrays
      if (lastActive(run) <= now - WINDOW) continue;
      for (const step of run.steps) if (step[0]) { workers.add(step[0]); operators.add(step[3]); }
      if (run.state !== "going on" && run.phase !== "cancelled") times[ended++] = run.ms;
    }
    const sorted = times.subarray(0, ended).sort();
    const percentile = (share) => took(sorted[Math.ceil(share * ended) - 1]);
    const recent = ends.filter(([at]) => at > Date.now() / 1000 - WINDOW);
    const rate = (which) => (recent.length ? (recent.at(-1)[which] - recent[0][which]) / Math.max(1, Date.now() / 1000 - recent[0][0]) : 0).toFixed(1);
    const withCalls = nodes.reduce((sum, node) => sum + (node.going_on ?? 0), 0);
    const open = counted && (counted.isExact ? counted.total : Math.max(counted.total, withCalls));
    update(figures, { "runs/s": rate(1), "failed/s": rate(2), "p50 latency": percentile(0.5), "p99 latency": percentile(0.99), "in progress": counted ? count(open) : "–" }, (numbers) => facts("figures", numbers));
    assignColours(colours, operators);
    paint(canvas, [...workers].sort(), runs.values(), now, colours);
    canvas.setAttribute("aria-label", `Steps of the last ${WINDOW} seconds on ${workers.size} workers`);
    update(legend, [...colours, ...(operators.size > colours.size ? [["others", OTHER]] : [])],
      (entries) => entries.map(([name, colour]) => h("span", {}, h("i", { style: `background: ${colour}` }), name)));
    update(problems, nodes, schedulerNotes);
    update(cluster, nodes, nodeTables);
  }

  (function go() {
    if (signal.aborted) return;
    if (!document.hidden) draw();
    setTimeout(go, runs.size < MANY ? 250 : 1000);
  })();
}

/** A run that was queued ends later than its start and duration say. */
function lastActive(run) {
  const step = run.steps.at(-1);
  return Math.max(run.start + run.ms / 1000, step ? step[1] + step[2] / 1000 : 0);
}

/** The latest failures. The server lists runs by their start, so those that the stream has just reported come first. */
function recentFailures(signal) {
  let reported = [];
  watch((kind, data) => {
    if (kind === "deleted") reported = [];
    if (kind !== "runs") return;
    const earlier = data.gap ? [] : reported.filter((run) => !data.runs.some((each) => each.run === run.run));
    reported = [...data.runs.filter((run) => phaseOf(run) === "failed" && !run.expected), ...earlier].slice(0, FAILURES);
  }, signal);
  return polled(signal, 2000, async () => {
    const { runs } = await get(`v1/runs?phase=failed&expected=false&limit=${FAILURES}`, signal);
    return failureTable([...new Map([...reported, ...runs].map((run) => [run.run, run])).values()].slice(0, FAILURES));
  }, { steady: true });
}

const failureTable = (runs) => [
  table(["run", "queue", "call:text code call", "reason:text", "submitted:number"], runs.map((run) => [runLink(run.run), run.queue, callOf(run), exceptionFirst(run.reason, run.reason_parts), time(run.start)]), "None."),
  runs.length > 0 && h("p", { className: "small" }, runsLink({ state: "failed" }, "All failures"), " · ", link("failures", "By cause")),
];

function nodeTables(nodes) {
  const some = (title, role, columns, numbers) => section(title, table(["node", "state", ...columns.map((name) => `${name}:number`)],
    nodes.filter((node) => node.role === role).map((node) => [nodeName(node, shortId(node.id)), state(node.state), ...numbers(node)]), "None is known."));
  return [
    some("Schedulers", "scheduler", ["open runs and calls"], (node) => [node.going_on]),
    some("Storage", "storage", ["view", "records", "lag"], (node) => [node.view, node.records, Object.values(node.lag ?? {}).reduce((sum, each) => sum + each, 0)]),
  ];
}
