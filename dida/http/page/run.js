// The story of one run: what waited, what each step got and did, and why it failed.
import { writersOf } from "./records.js";
import { get, h, keyLink, problem, runLink, state, table, time, took, watch } from "./ui.js";

export default function run(main, [id]) {
  const story = h("div");
  main.append(story);
  const values = new Map(); // key to its kept versions, newest first
  const writers = new Map(); // key to the runs that wrote its versions
  const ending = new AbortController();
  let asked = 0;
  let goesOn = false;

  async function load() {
    const turn = ++asked;
    try {
      const found = await get(`/v1/runs/${encodeURIComponent(id)}`, undefined, ending.signal);
      goesOn = found.state === "going on";
      const keys = [...new Set((found.steps ?? []).flatMap((step) => (step.records ?? []).map((touch) => touch.key)))];
      await Promise.all(keys.slice(0, 50).map(async (key) => {
        const page = await get(`/v1/records/${encodeURIComponent(key)}/versions`, undefined, ending.signal).catch(() => ({ versions: [] }));
        values.set(key, page.versions);
        if (!goesOn) writers.set(key, await writersOf(key, ending.signal));
      }));
      for (const [key, version, value] of found.values ?? []) {
        const kept = values.get(key) ?? [];
        if (!kept.some((each) => each.version === version)) values.set(key, [...kept, { version, value }].sort((a, b) => parseInt(b.version) - parseInt(a.version)));
      }
      if (turn === asked && !ending.signal.aborted) story.replaceChildren(...tell(found, values, writers));
    } catch (caught) {
      if (!ending.signal.aborted) story.replaceChildren(problem(caught));
    }
  }

  load();
  const stop = watch((kind, data) => { if (kind === "runs" && ((data.gap && goesOn) || data.runs.some((each) => each.run === id))) load(); });
  return () => { stop(); ending.abort(); };
}

function tell(run, values, writers) {
  const steps = run.steps ?? [];
  const began = Math.min(run.start ?? Infinity, steps[0]?.start ?? Infinity);
  const last = steps.at(-1);
  const span = Math.max(run.ms ?? 0, last ? 1000 * (last.start - began) + last.ms : 0, 1);
  const facts = [["state", state(run.state)], ["took", run.ms ? took(run.ms) : "–"], ["input", h("span", { className: "code" }, run.input ?? "")]];
  if (run.application) facts.push(["application", run.application]);
  if (run.state === "done") facts.push(["output", h("span", { className: "code" }, run.output)]);
  return [
    run.reason ? h("div", { className: "message", role: "alert" }, h("pre", {}, run.reason)) : null,
    h("div", { className: "sheet" }, h("table", {}, h("tbody", {}, facts.map(([name, value]) => h("tr", {}, h("th", { scope: "row" }, name), h("td", { className: "text" }, value)))))),
    h("h2", {}, "Steps"),
    table([{ name: "#", className: "number" }, { name: "operator" }, { name: "worker" }, { name: "time" }, { name: "took", className: "number" }, { name: "output", className: "text" }],
      steps.map((step, at) => [String(at), step.operator, [step.worker, h("div", { className: "quiet" }, step.why || "", step.attempt > 1 ? ` · attempt ${step.attempt}` : "")],
        line(step, steps[at - 1], began, span), took(step.ms), h("span", { className: "code" }, step.output)]).concat(run.operator ? [failed(run, last, began, span)] : []), run.state === "going on" ? "No step has ended yet." : "No step has ended."),
    ...(run.traceback ? [h("h2", {}, "Traceback"), h("div", { className: "sheet" }, h("pre", { tabIndex: 0 }, run.traceback))] : []),
    h("h2", {}, "Records"),
    table([{ name: "step", className: "number" }, { name: "record" }, { name: "how" }, { name: "version" }, { name: "before", className: "text" }, { name: "value", className: "text" }, { name: "written by" }],
      steps.flatMap((step, at) => (step.records ?? []).map((touch) => [...touched(touch, at, values.get(touch.key) ?? []), author(writers.get(touch.key)?.get(touch.version), run)])), "None were used."),
    ...printed(run, steps),
    h("h2", {}, "The same at a terminal"),
    h("p", { className: "tools" }, h("code", {}, `dida show ${run.run}`), h("button", { type: "button", onclick: (event) => copy(event.target, `dida show ${run.run}`) }, "Copy")),
  ].filter(Boolean);
}

const author = (writer, run) => (!writer ? "" : writer.run === run.run ? h("span", { className: "quiet" }, "this run") : runLink(writer.run));

/** The row of the step that has failed: all the time from the one before to the end of the run. */
function failed(run, before, began, span) {
  const start = before ? before.start + before.ms / 1000 : began;
  const ms = Math.max(0, run.ms - 1000 * (start - began));
  return [String(run.position), run.operator, run.worker, line({ start, ms }, before, began, span, "failed"), took(ms), state("failed")];
}

function line(step, before, began, span, outcome = "") {
  const place = (from, ms, kind, title) => {
    const made = h("span", { className: kind, title });
    made.style.left = `${Math.min(99, Math.max(0, (100 * 1000 * (from - began)) / span))}%`;
    made.style.width = `${Math.min(100, (100 * ms) / span)}%`;
    return made;
  };
  const ended = before ? before.start + before.ms / 1000 : began;
  const waited = 1000 * (step.start - ended);
  return h("div", { className: "line", role: "img", "aria-label": `began at ${time(step.start)}, ${waited > 1 ? `waited ${took(waited)}, ` : ""}took ${took(step.ms)}` },
    waited > 1 ? place(ended, waited, "wait", `waited ${took(waited)}`) : null, place(step.start, step.ms, outcome, `took ${took(step.ms)}`));
}

function touched(touch, at, versions) {
  const place = versions.findIndex((each) => each.version === touch.version);
  const value = place < 0 ? h("span", { className: "quiet" }, "not kept any more") : versions[place].value ?? h("span", { className: "quiet" }, "deleted");
  const changed = !["read", "refused", "stale"].includes(touch.how);
  return [String(at), keyLink(touch.key), touch.how, h("span", { className: "code" }, touch.version), changed && place >= 0 ? versions[place + 1]?.value ?? "" : "", value];
}

function printed(run, steps) {
  const found = steps.map((step, at) => [`${at} ${step.operator}`, step.printed]).concat([[run.operator, run.printed]]).filter(([, text]) => text);
  return found.length ? [h("h2", {}, "Printed"), ...found.map(([name, text]) => h("details", { open: found.length < 3 }, h("summary", {}, name), h("div", { className: "sheet" }, h("pre", { tabIndex: 0 }, text))))] : [];
}

async function copy(button, text) {
  await navigator.clipboard?.writeText(text).then(() => { button.textContent = "Copied"; }, () => { button.textContent = "Not possible here"; });
}
