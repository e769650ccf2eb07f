// A flow as a tree and a timeline. Only one page of each expanded level is loaded, however many children there are.
import { button } from "./actions.js";
import { get, now, path, search } from "./api.js";
import { h } from "./dom.js";
import { awaited, count, exceptionFirst, plural, relative, time, took } from "./format.js";
import { unlessRevealed } from "./masking.js";
import { refresh } from "./poll.js";
import { stalled } from "./stream.js";
import { code, link, note, problem, remember, section, state, stateClass, table, tag, timeline } from "./ui.js";

const PAGE = 50;
const COLUMNS = ["call:text", "state", "timeline:bars", "duration:number", "result:text"];
const PHASES = ["failed", "parked", "compensating", "running", "waiting", "queued", "cancelled", "done"];
const TIMED_OUT = "timed out";
const hasTimedOut = (item) => item.kind === "signal" && item.phase === "failed";
const isOpen = (item) => !["done", "failed", "cancelled"].includes(item.phase);
const endOf = (item) => item.end ?? (isOpen(item) ? now() : item.start);

/** The states that a phase is shown as, with their counts. The API counts a wait that has timed out as failed. */
function statesOf(level, phase) {
  const total = level.counts[phase] ?? 0;
  const timedOut = level.timed_out ?? 0;
  if (phase !== "failed" || !timedOut) return [[phase, total]];
  return [[phase, total - timedOut], [TIMED_OUT, timedOut]].filter(([, size]) => size > 0);
}

/** Return a function that loads and draws the tree of a flow. */
export default function flowTree(root, query, signal) {
  const start = { phase: PHASES.find((each) => each === query.get("phase")), from: Math.max(0, parseInt(query.get("from")) || 0), earlier: [] };
  const expanded = new Map([[root, start]]); // for each level: its filter, its first item, and those of earlier pages

  function show(run, view) {
    if (view) expanded.set(run, { from: 0, earlier: [], ...view });
    else expanded.delete(run);
    if (run === root) remember({ phase: view.phase, from: view.from });
    refresh();
  }

  async function load(run) {
    const view = expanded.get(run);
    const level = await get(path`v1/runs/${run}/children` + search({ limit: PAGE, phase: view.phase, cursor: view.from }), signal);
    await Promise.all(level.children.filter((item) => item.flow && expanded.has(item.run)).map(async (item) => {
      item.level = await load(item.run).catch((error) => ({ error, children: [] }));
    }));
    return { ...level, run, view };
  }

  function controls(level) {
    const { run, view: { phase, from, earlier }, total, counts, cursor } = level;
    const label = (each) => statesOf(level, each).map(([name, size], at) => [at > 0 && ", ", state(name), ` ${count(size)}`]);
    const chip = (wanted, ...text) => button(text, () => show(run, { phase: wanted }), { "aria-pressed": wanted === phase, "data-key": wanted });
    const jump = (event) => { event.preventDefault(); show(run, { phase, from: event.target.elements.number.value - 1 }); };
    return h("div", { className: "spread", "data-key": "controls" },
      h("div", { className: "chips" }, chip(undefined, `all ${count(total)}`),
        PHASES.filter((each) => counts[each] || each === phase).map((each) => chip(each, label(each)))),
      Boolean(from || cursor) && h("form", { onsubmit: jump },
        h("input", { type: "number", name: "number", min: 1, max: total, required: true, placeholder: "Go to #", "aria-label": "Go to call number" }),
        button("Previous", () => show(run, { phase, from: earlier.at(-1) ?? (phase ? 0 : Math.max(0, from - PAGE)), earlier: earlier.slice(0, -1) }), { disabled: !from }),
        button("Next", () => show(run, { phase, from: Number(cursor), earlier: [...earlier, from] }), { disabled: !cursor })));
  }

  function rows(level, axis, numbers = []) {
    return level.children.flatMap((item) => {
      const [below, place] = [item.level, [...numbers, item.number + 1]];
      const toggle = item.flow && button("", () => show(item.run, below ? null : {}), { className: "toggle", "aria-expanded": Boolean(below), "aria-label": `Calls of ${item.name} ${place.join(".")}` });
      const name = h("div", { className: "branch", style: `--depth: ${numbers.length}` }, toggle, h("span", { className: "quiet small" }, `${place.join(".")} `),
        item.run ? link(path`runs/${item.run}`, item.name) : h("bdi", {}, item.name), item.kind !== "call" && tag(item.request ? "request" : item.kind), item.inline && tag("inline"), item.before_retry && tag("before the retry"), " ", code(unlessRevealed(item.input)));
      const header = below && (below.error ? problem(below.error) : (below.total > PAGE || below.unread) && [below.total > PAGE && controls(below), unreadSignals(below)]);
      return [[name, ...cells(item, axis)], ...(header ? [h("tr", { "data-key": item.run }, h("td", { colSpan: COLUMNS.length, className: "text" }, header))] : []), ...(below ? rows(below, axis, place) : [])];
    });
  }

  return async (run) => {
    const level = await load(root);
    const timed = level.children.filter((item) => item.start);
    const axis = [Math.min(...timed.map((item) => item.start)), Math.max(...timed.map(endOf))];
    return section("Flow",
      // While the flow goes on, the number of its calls is not known, and the bar would pass for its progress.
      run.state !== "going on" && h("div", { className: "shares", "aria-hidden": "true" }, PHASES.toReversed().flatMap((phase) => statesOf(level, phase)).map(([name, size]) => size > 0 && h("span", { className: stateClass(name), style: `flex-grow: ${size}` }))),
      controls(level), table(COLUMNS, rows(level, axis), level.total ? "No calls match." : "No calls are recorded."),
      unreadSignals(level),
      h("p", { className: "quiet small" }, timed.length > 0 && `The timeline spans ${took(1000 * (axis[1] - axis[0]))} from ${time(axis[0])}. Dashes are time spent queued. `,
        run.state === "going on" && level.owed > 0 && `${plural(level.owed, "compensation")} will run if the flow fails or is cancelled.`));
  };
}

function unreadSignals({ unread = [], unread_total: total }) {
  return [unread.map((name) => h("p", { className: "waiting" }, "Signal ", code(name), " received, not read")), total > unread.length && note(`and ${count(total - unread.length)} more`)];
}

function cells(item, axis) {
  const end = endOf(item);
  const start = item.phase === "queued" ? end : item.began ?? item.start;
  const duration = took(item.start && item.phase !== "queued" && (item.end || isOpen(item)) ? 1000 * (end - start) : null);
  const deadline = isOpen(item) && item.until && note(`${item.kind === "sleep" ? "ends" : "times out"} ${relative(item.until)}`);
  const stall = item.phase === "running" && stalled(item.worker, item.waiting_for);
  let phase = stall ? "waiting" : item.phase;
  if (hasTimedOut(item)) phase = TIMED_OUT;
  return [[state(phase), stall && note(stall)], item.start && timeline(axis, { queued: item.start, start, end, phase }, `${time(item.start)}, ${duration}`), duration,
    (phase !== TIMED_OUT && exceptionFirst(item.reason, item.reason_parts)) || deadline || (item.phase === "waiting" && item.waiting_for && note(`for ${awaited(item)}`)) || (item.output && code(unlessRevealed(item.output)))];
}
