// What a run says while it is under way: its published values, its stream and its log.
import { Refusal, exactly, get, path, request, search } from "./api.js";
import { h, render } from "./dom.js";
import { count, plural, time } from "./format.js";
import { events, workerNamed } from "./stream.js";
import { withoutColours } from "./text.js";
import { block, code, note, problem, section, table, value } from "./ui.js";

const MAX_ROWS = 1000;
const MAX_TEXT = 4e6; // characters in all rows of one list
const REDRAW = 100;

export const asText = (found) => (typeof found === "string" ? found : JSON.stringify(found));

export async function publishedValues(run, signal) {
  if (run.archived) return null;
  try {
    const { values } = exactly(await (await request(path`v1/runs/${run.run}/published`, { signal })).text());
    const rows = Object.entries(values).map(([name, found]) => [code(name), value(asText(found))]);
    return rows.length > 0 && section("Published", table(["name:text", "value:text"], rows));
  } catch (caught) {
    return section("Published", problem(caught));
  }
}

/** A section with the newest rows of a growing list. It stays scrolled to the end, unless the user has scrolled away. */
function tail(title, noun, command, draw, tools) {
  const [status, pane] = [h("div"), h("div", { className: "sheet tail", tabIndex: 0, role: "group", "aria-label": title })];
  const list = { rows: [], trouble: null, element: section(title, tools, status, pane) };
  let [dropped, missing, size, timer] = [0, 0, 0, null];
  list.element.hidden = true;
  list.redraw = () => {
    timer ??= setTimeout(() => {
      timer = null;
      const atEnd = pane.scrollHeight - pane.scrollTop - pane.clientHeight < 30;
      list.element.hidden = !list.rows.length && !list.trouble;
      render(status, list.trouble && problem(list.trouble), dropped > 0 && note(`Not shown: ${plural(dropped, `earlier ${noun}`)}. `, h("code", {}, command), " prints all."),
        missing > 0 && note(`Gaps: ${plural(missing, noun)} dropped before those that are shown.`));
      render(pane, draw(list.rows));
      if (atEnd) pane.scrollTop = pane.scrollHeight;
    }, REDRAW);
  };
  list.add = (row) => {
    list.rows.push(row);
    size += row.text.length;
    for (; list.rows.length > MAX_ROWS || size > MAX_TEXT; ) {
      const oldest = list.rows.shift();
      size -= oldest.text.length;
      if (oldest.missing) missing += oldest.missing;
      else dropped += 1;
    }
    list.redraw();
  };
  list.clear = () => {
    list.rows.length = dropped = missing = size = 0;
    list.redraw();
  };
  list.isWhole = () => dropped === 0;
  return list;
}

function noticeText({ kind, missing, superseded }) {
  if (kind === "gap") return `Gap: ${plural(missing, "item")} dropped.`;
  return `The step runs again. Superseded: ${superseded.map(([first, last]) => (first === last ? count(first) : `${count(first)}–${count(last)}`)).join(", ")}.`;
}

const row = (key, labels, text, className = "") => h("div", { "data-key": key, className }, h("span", { className: "quiet" }, labels, " "), text);

/** Merge the consecutive texts of each step, such as a model's tokens, and leave out what is superseded. */
function joined(items) {
  const merged = [];
  for (const item of items.filter((each) => !each.void && each.kind !== "superseded")) {
    const last = merged.at(-1);
    if (item.isText && last?.isText && last.step === item.step) last.text += item.text;
    else merged.push({ ...item });
  }
  return merged;
}

/** The stream of a run. A call of a flow shows its own items of the outermost run's stream. */
export function streamView(name, signal) {
  const join = h("input", { type: "checkbox", onchange: () => list.redraw() });
  const list = tail("Stream", "item", `dida stream ${name}`, (items) => (join.checked ? joined(items) : items).map((item) => row(item.offset,
    `${item.offset} ${item.operator}`, item.void ? [h("del", {}, item.text), " (superseded)"] : h("bdi", {}, item.text), item.kind === "item" ? "" : "waiting")),
  h("label", { className: "inline" }, join, "Join texts"));
  let [after, reading, ended] = [0, null, false];

  async function read(run) {
    reading = new AbortController();
    try {
      const response = await request(path`v1/runs/${run.run}/stream` + search({ after }), { signal: AbortSignal.any([signal, reading.signal]) });
      list.trouble = null;
      for await (const [kind, data] of events(response)) {
        if ((ended = kind === "end")) break;
        const item = exactly(data);
        after = item.offset;
        if (run.parent && item.step && item.step !== run.run) continue;
        for (const each of item.superseded ? list.rows : []) each.void ||= each.kind === "item" && item.superseded.some(([first, last]) => first <= each.offset && each.offset <= last);
        list.add({ ...item, value: null, isText: typeof item.value === "string", text: kind === "item" ? asText(item.value) : noticeText(item) });
      }
    } catch (caught) {
      if (caught instanceof Refusal && caught.status !== 400) list.trouble = caught;
      ended = caught.status === 400;
    }
    reading = null;
    list.redraw();
  }

  // A browser has only six connections to a host, so hidden tabs give theirs up.
  document.addEventListener("visibilitychange", () => document.hidden && reading?.abort(), { signal });
  let stage;
  return {
    element: list.element,
    update(run) {
      if (!run.durable || run.archived || reading || document.hidden) return;
      const now = `${run.state} ${run.began} ${run.ms}`; // a retry reopens the stream
      if (!ended || now !== stage) read(run);
      stage = now;
    },
  };
}

/** The output that is stored with a run, for the steps whose lines the workers' log may lack. */
function printed(run, log) {
  const isLogged = (step) => log.isWhole()
    && log.rows.some((line) => line.operator === step.operator && line.position === step.position)
    && !log.rows.some((line) => line.level === "GAP" && line.worker === step.worker);
  const finished = (run.steps ?? []).map((step, position) => ({ ...step, position }));
  const found = [...finished, run].filter((step) => step.printed && !isLogged(step)); // a failed run has the members of its failed step
  return found.length > 0 && section("Printed", note("This output is stored with the run, so it outlasts the log."), found.map((step) =>
    h("details", { open: found.length < 3 }, h("summary", {}, `Step ${step.position}: ${step.operator}`), block(withoutColours(step.printed)))));
}

/** True for the notice that a worker does not answer, once it answers again. */
const isOutdated = (line) => line.level === "GAP" && line.text.includes(" does not answer") && workerNamed(line.worker)?.state === "ready";

/** The lines that begin an attempt of a step that has had several. Numbers start again after each of the `retries` by hand. */
function attemptStarts(lines, retries) {
  const steps = new Map();
  for (const line of lines.filter((each) => each.attempt)) {
    const step = `${line.run} ${line.position}`;
    const attempt = `${retries.filter((at) => at + 0.001 < line.time).length} ${line.attempt}`;
    if (!steps.has(step)) steps.set(step, new Map());
    if (!steps.get(step).has(attempt)) steps.get(step).set(attempt, line);
  }
  return new Set([...steps.values()].flatMap((starts) => [...starts.values()].filter((line) => starts.size > 1 || line.attempt > 1)));
}

export function logView(name, signal) {
  const tones = { GAP: "waiting", WARNING: "waiting", ERROR: "failed", CRITICAL: "failed" };
  let retries = [];
  const list = tail("Log", "line", `dida logs ${name}`, (lines) => {
    const starts = attemptStarts(lines, retries);
    return lines.filter((line) => !isOutdated(line)).map((line) => [
      starts.has(line) && h("div", { className: "attempt", "data-key": `attempt ${line.number}` }, `Attempt ${line.attempt} of ${line.operator}`),
      row(line.number, `${time(line.time)} ${line.level} ${line.operator}`, h("bdi", {}, line.text), tones[line.level])]);
  });
  const stored = h("div");
  let [cursor, number, busy, stage, traceback] = ["", 0, false, null, undefined];

  /** The gateway leaves out the copies of the run's traceback, so the log is read again when that changes. Returns true at its end. */
  async function read(run) {
    const isStale = run.traceback !== traceback;
    try {
      const page = await get(path`v1/runs/${run.run}/logs` + search({ cursor: isStale ? "" : cursor }), signal);
      if (isStale) list.clear();
      for (const line of page.lines) list.add({ ...line, text: withoutColours(line.text), number: (number += 1) });
      cursor = page.cursor;
      traceback = run.traceback;
      if (list.trouble) list.redraw();
      list.trouble = null;
      return page.ended;
    } catch (caught) {
      list.trouble = caught;
      list.redraw();
      return false;
    }
  }

  return {
    element: h("div", {}, list.element, stored),
    async update(run) {
      const now = `${run.state} ${run.began} ${run.ms} ${list.rows.filter(isOutdated).length}`;
      if (busy || now === stage) return;
      retries = run.failed_attempts?.filter((each) => each.retried).map((each) => each.time) ?? [];
      if (list.rows.some((line) => line.level === "GAP")) list.redraw();
      busy = true;
      const ended = run.archived || (await read(run));
      stage = ended ? now : null;
      busy = false;
      render(stored, printed(run, list));
    },
  };
}
