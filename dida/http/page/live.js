// What goes on now: a line for each worker, a bar for each step of the last minute.
import { colour, fill, h, runLink, state, table, took, watch } from "./ui.js";

const WINDOW = 60;
const HEIGHT = 26;
const MANY = 3000; // runs in the window from which on it is drawn once a second

export default function live(main) {
  const figures = h("dl", { className: "figures" });
  const canvas = h("canvas", { role: "img" });
  const legend = h("p", { className: "legend" });
  const failures = h("div");
  const workers = h("div");
  const stores = h("div");
  main.append(figures, h("div", { className: "sheet" }, canvas), legend,
    h("h2", {}, "Recent failures"), failures, h("h2", {}, "Workers"), workers, h("h2", {}, "Storage"), stores);
  const runs = new Map();
  let nodes = [];
  const ends = []; // how many runs had ended, and when
  let skew = null; // the clock of the system against that of this page

  const stopWatching = watch((kind, data) => {
    if (kind === "nodes") nodes = data.nodes;
    if (kind !== "runs") return;
    if (data.done < ends.at(-1)?.[1]) ends.length = 0; // another scheduler counts from the beginning
    ends.push([Date.now() / 1000, data.done, data.failed]);
    while (ends[0][0] < ends.at(-1)[0] - WINDOW) ends.shift();
    if (!data.gap) skew = Math.max(...data.runs.map((run) => run.start + run.ms / 1000)) - Date.now() / 1000; // it is just over
    for (const run of data.runs) { runs.delete(run.run); runs.set(run.run, run); }
  });

  function draw() {
    const now = Date.now() / 1000 + (skew ?? 0);
    for (const [id, run] of runs) if (run.state !== "going on" && run.start + run.ms / 1000 < now - WINDOW - 5) runs.delete(id);
    const [times, failed, ids, operators] = [new Float64Array(runs.size), [], new Set(), new Set()];
    let [goingOn, ended] = [0, 0];
    for (const node of nodes) if (node.role === "worker") ids.add(node.id);
    for (const run of runs.values()) { // there may be thousands, four times a second: no lists of them are made
      for (const step of run.steps) { ids.add(step[0]); operators.add(step[3]); }
      if (run.state === "going on") { goingOn += 1; continue; }
      if (run.start + run.ms / 1000 <= now - WINDOW) continue;
      times[ended++] = run.ms;
      if (run.state === "failed") failed.push(run);
    }
    const sorted = times.subarray(0, ended).sort();
    const lanes = [...ids].sort();
    const at = (share) => (ended ? took(sorted[Math.floor(share * (ended - 1))]) : "–");
    const first = ends[0] ?? [0, 0, 0];
    const newest = ends.at(-1) ?? first;
    const rate = (which) => ((newest[which] - first[which]) / Math.max(1, Date.now() / 1000 - first[0])).toFixed(1);
    const numbers = [["runs/s", rate(1)], ["failed/s", rate(2)],
      ["p50 latency", at(0.5)], ["p99 latency", at(0.99)], ["running", goingOn]];
    fill(figures, numbers, () => numbers.map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, String(value)))));
    paint(canvas, lanes, runs.values(), now);
    canvas.setAttribute("aria-label", `Steps of the last ${WINDOW} seconds on ${lanes.length} workers`);
    fill(legend, [...operators].sort().slice(0, 12), (names) => names.map((name) => { const mark = h("i"); mark.style.background = colour(name); return h("span", {}, mark, name); }));
    fill(failures, failed.sort((a, b) => b.start + b.ms / 1000 - a.start - a.ms / 1000).slice(0, 5).map((run) => [run.run, run.input, run.reason ?? ""]), (rows) =>
      table([{ name: "run" }, { name: "input", className: "text" }, { name: "reason", className: "text" }],
        rows.map(([run, ...texts]) => [runLink(run), ...texts]), "None in the last minute."));
    const some = (role, about) => nodes.filter((node) => node.role === role).map((node) => [node.id, node.state, ...about(node).map((each) => String(each ?? ""))]);
    const rowsOf = (found) => found.map(([id, name, ...numbers]) => [id, state(name), ...numbers]);
    fill(workers, some("worker", (node) => [node.active, node.executed]), (found) =>
      table([{ name: "worker" }, { name: "state" }, { name: "active steps", className: "number" }, { name: "executed", className: "number" }], rowsOf(found), "No worker is known."));
    fill(stores, some("storage", (node) => [node.view, node.records, Object.values(node.lag ?? {}).reduce((sum, each) => sum + each, 0)]), (found) =>
      table([{ name: "node" }, { name: "state" }, { name: "view", className: "number" }, { name: "records", className: "number" }, { name: "updates behind", className: "number" }],
        rowsOf(found), "No storage node is known."));
  }

  let drawing;
  (function go() {
    if (!document.hidden && !main.matches(":has(:hover table)")) draw();
    drawing = setTimeout(go, runs.size < MANY ? 250 : 1000);
  })();
  return () => { clearTimeout(drawing); stopWatching(); };
}

function paint(canvas, lanes, runs, now) {
  const scale = devicePixelRatio || 1;
  const width = canvas.clientWidth || 600;
  const height = HEIGHT * Math.max(1, lanes.length) + 22;
  const pen = canvas.getContext("2d");
  const [wide, high] = [Math.round(width * scale), Math.round(height * scale)];
  if (canvas.width !== wide || canvas.height !== high) { // each change of its size takes new memory
    [canvas.width, canvas.height] = [wide, high];
    canvas.style.height = `${height}px`;
  }
  pen.setTransform(scale, 0, 0, scale, 0, 0);
  pen.clearRect(0, 0, width, height);
  const style = getComputedStyle(canvas);
  const [quiet, line, bad] = ["--quiet", "--line", "--bad"].map((name) => style.getPropertyValue(name));
  const left = 70;
  const x = (seconds) => left + ((seconds - now + WINDOW) / WINDOW) * (width - left - 8);
  pen.font = "12px system-ui";
  pen.fillStyle = quiet;
  for (let back = 0; back <= WINDOW; back += 15) pen.fillText(back ? `${back} s ago` : "now", Math.min(x(now - back) - 12, width - 28), height - 6);
  lanes.forEach((id, lane) => {
    const y = HEIGHT * lane + 4;
    pen.fillStyle = quiet;
    pen.fillText(id.slice(0, 9), 10, y + 14);
    pen.fillStyle = line;
    pen.fillRect(left, y + 20, width - left - 8, 1);
  });
  const last = lanes.map(() => ({})); // hundreds of steps a second fall on the same pixels
  for (const run of runs) {
    for (const [worker, start, ms, operator] of run.steps) {
      const end = start + ms / 1000;
      const lane = lanes.indexOf(worker);
      if (lane < 0 || end < now - WINDOW) continue;
      const from = Math.max(left, Math.round(x(start)));
      const size = Math.max(2, Math.round(x(end)) - from);
      if (last[lane].from === from && last[lane].size === size && last[lane].operator === operator) continue;
      last[lane] = { from, size, operator };
      pen.fillStyle = colour(operator);
      pen.fillRect(from, HEIGHT * lane + 7, size, 13);
    }
    if (run.state === "failed") {
      const lane = lanes.indexOf(run.at?.[1]);
      const end = x(run.start + run.ms / 1000);
      if (lane < 0 || end < left) continue;
      pen.strokeStyle = bad;
      pen.lineWidth = 2;
      pen.beginPath();
      pen.moveTo(end - 4, HEIGHT * lane + 8); pen.lineTo(end + 4, HEIGHT * lane + 18);
      pen.moveTo(end + 4, HEIGHT * lane + 8); pen.lineTo(end - 4, HEIGHT * lane + 18);
      pen.stroke();
    }
  }
}
