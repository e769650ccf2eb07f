// The stream of changes to runs and nodes, which all pages share.
import { ROOT, Refusal, request } from "./api.js";
import { h, render } from "./dom.js";
import { shownNodes, shownReasons } from "./node-states.js";
import { refresh } from "./poll.js";
import { problem } from "./ui.js";

const SILENCE = 20000; // milliseconds without an event after which the connection counts as lost

const listeners = new Set();
const last = {};

/**
 * Call `listener(kind, data)` for each event, and at once with the newest of each kind, until `signal` aborts.
 * Besides the gateway's events, `link` says whether the stream works, and `deleted` that runs may be gone.
 */
export function watch(listener, signal) {
  listeners.add(listener);
  for (const [kind, data] of Object.entries(last)) listener(kind, kind === "runs" ? { ...data, gap: true, runs: [...kept.values()].reverse() } : data);
  signal?.addEventListener("abort", () => listeners.delete(listener));
}

/** A warning for a page that relies on the stream. It shows while the stream is down. */
export function staleNote(signal) {
  const element = h("div");
  watch((kind, data) => {
    if (kind === "link") render(element, !data.isUp && problem({ message: "Not up to date: the gateway sends no changes." }));
  }, signal);
  return element;
}

/** The latest status of a worker, or undefined. */
export const workerNamed = (id) => last.nodes?.nodes.find((each) => each.role === "worker" && each.id === id);

/** What a step that counts as running is waiting for instead; empty if its worker is executing it. */
export function stalled(worker, waitingFor) {
  if (waitingFor) return `for ${waitingFor}`;
  const node = workerNamed(worker);
  return ["silent", "dead", "drained"].includes(node?.state) ? `for ${worker}, which is ${node.state}` : "";
}

function say(text, bad) {
  const link = document.getElementById("link");
  if (link.textContent !== text) link.textContent = text;
  link.classList.toggle("bad", bad);
}

/** Show the line that `dida status` begins with. It changes only when the text does, as screen readers announce it. */
function showVerdict(verdict, reasons) {
  const place = document.getElementById("verdict");
  const rest = reasons.length ? `: ${reasons.join("; ")}` : "";
  if (place.textContent === verdict + rest) return;
  place.className = verdict;
  place.replaceChildren(h("a", { href: `${ROOT}nodes` }, verdict), rest);
}

addEventListener("signedout", () => {
  say("", false);
  document.getElementById("verdict").replaceChildren();
});

/** Read the stream of changes for ever; connect again when it ends. */
export async function follow() {
  for (let pause = 500; ; pause = Math.min(2 * pause, 5000)) {
    const silence = new AbortController();
    let timer = setTimeout(() => silence.abort(), SILENCE);
    let refusal;
    try {
      const response = await request("v1/events", { signal: silence.signal });
      say("live", false);
      pause = 500;
      if (last.link) forgetRuns(); // some may have been deleted meanwhile
      deliver("link", { isUp: true });
      for await (const [kind, data] of events(response)) {
        clearTimeout(timer);
        timer = setTimeout(() => silence.abort(), SILENCE);
        deliver(kind, JSON.parse(data));
      }
    } catch (caught) {
      if (caught instanceof Refusal && [401, 403].includes(caught.status)) refusal = caught;
    }
    clearTimeout(timer);
    deliver("link", { isUp: false });
    if (last.nodes) deliver("nodes", { nodes: last.nodes.nodes.map(({ id, role, url, insecure_network }) => ({ id, role, url, insecure_network, state: "unknown" })) });
    if (refusal) return say(refusal.status === 401 ? "" : refusal.message, true);
    say("no connection: trying again", true);
    showVerdict("unknown", ["this gateway does not answer"]);
    await new Promise((resume) => setTimeout(resume, pause));
  }
}

/** Yield the kind and the data of each server-sent event. Only a line feed ends a line: U+2028 may be in the data. */
export async function* events(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let text = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) return;
    const complete = (text + value).split("\n\n");
    text = complete.pop();
    for (const lines of complete.map((event) => event.split("\n"))) {
      const [kind, data] = ["event: ", "data: "].map((field) => lines.find((line) => line.startsWith(field))?.slice(field.length));
      if (kind && data) yield [kind, data];
    }
  }
}

function deliver(kind, found) {
  if (kind === "runs" && last.runs && last.runs.deletions !== found.deletions) forgetRuns();
  if (kind === "runs") keep(found.runs);
  if (kind === "nodes") found.nodes = shownNodes(found.nodes);
  if (found.verdict) showVerdict(found.verdict, shownReasons(found.reasons, found.nodes));
  last[kind] = found;
  for (const listener of [...listeners]) listener(kind, found);
}

const kept = new Map(); // the newest runs, the newest one last
function keep(runs) {
  for (let at = runs.length - 1; at >= 0; at -= 1) { kept.delete(runs[at].run); kept.set(runs[at].run, runs[at]); }
  while (kept.size > 1000) kept.delete(kept.keys().next().value);
}

function forgetRuns() {
  kept.clear();
  for (const listener of [...listeners]) listener("deleted", {});
  refresh();
}
