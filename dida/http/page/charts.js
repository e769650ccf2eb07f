// Line charts of the last minutes, and bar charts of an hour, a day or a week. Lines differ by dash as well as by colour.
import { get, now } from "./api.js";
import { h, render } from "./dom.js";
import { count, plural, rounded, time, took } from "./format.js";
import { polled, refresh } from "./poll.js";
import { note, remember } from "./ui.js";

const MIN_POINTS = 12;
const RANGES = new Map([["", "Now"], ["hour", "Hour"], ["day", "Day"], ["week", "Week"]]);

export default function charts(signal, query) {
  let range = RANGES.has(query.get("range")) ? query.get("range") : "";
  const choices = h("div", { className: "chips", role: "group", "aria-label": "Time range of the charts" });
  const showChoices = () => render(choices, [...RANGES].map(([name, label]) =>
    h("button", { type: "button", "aria-pressed": String(name === range), onclick: () => choose(name) }, label)));
  function choose(name) {
    range = name;
    remember({ range });
    showChoices();
    refresh();
  }
  showChoices();
  return h("div", {}, choices, polled(signal, 5000, async () =>
    (range ? trendCharts((await get(`v1/stats?range=${range}`, signal)).trend) : recentCharts(await get("v1/stats", signal)))));
}

function recentCharts({ runs, interval }) {
  const points = [...Array(Math.max(0, MIN_POINTS - runs.length)), ...runs];
  const axis = { start: now() - points.length * interval, interval, ticks: [`${took(1000 * interval * points.length)} ago`, "now"] };
  const series = (name, style, read) => ({ name, style, values: points.map((point) => (point ? read(point) : null)) });
  return h("div", { className: "columns" },
    chart("Throughput", axis, (rate) => `${rounded(rate)}/s`, [series("finished", "running", (it) => it.rate), series("failed", "failed dashed", (it) => it.failed / interval)]),
    chart("Latency", axis, took, [series("p50", "running", (it) => it.p50_ms), series("p99", "waiting dashed", (it) => it.p99_ms)]));
}

function trendCharts(trend) {
  const { start, interval, finished, failed, omitted_queues: omitted } = trend;
  const clock = new Intl.DateTimeFormat([], { weekday: interval >= 3600 ? "short" : undefined, hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
  const tick = (third) => clock.format(1000 * (start + interval * Math.round((third * (finished.length - 1)) / 3)));
  const axis = { start, interval, hasBars: true, ticks: [...[0, 1, 2].map(tick), "now"] };
  const runs = (name, style, values) => chart(`${name} per ${took(1000 * interval)}`, axis, count,
    [{ name: "runs", style, values, summary: `total ${count(values.reduce((sum, each) => sum + each, 0))}` }]);
  const queues = Object.entries(trend.queues).map(([name, values]) =>
    chart(`Queue ${name}`, axis, count, [{ name: "due", style: "waiting", values, summary: `peak ${count(Math.max(...values))} due` }]));
  return [
    h("div", { className: "columns" }, runs("Finished runs", "running", finished), runs("Failed runs", "failed", failed)),
    h("div", { className: "columns" }, queues),
    note(omitted ? `Not shown: ${plural(omitted, "queue")} with a lower peak.` : `No ${queues.length ? "other " : ""}queue had a backlog.`, " A gap means that nothing was recorded."),
  ];
}

/** The caption has each series' `summary`, or else its last value. */
function chart(title, { start, interval, ticks, hasBars }, format, series) {
  const last = series[0].values.length - 1;
  const peak = Math.max(...series.flatMap((each) => each.values));
  const top = peak ? [1, 2, 4, 6, 10].map((factor) => factor * 10 ** Math.floor(Math.log10(peak))).find((each) => each >= peak) : 2;
  const isolated = (values, x) => (values[x - 1] ?? values[x + 1] ?? null) === null;
  const line = (values) => values.map((y, x) => (y === null ? ""
    : `${x && values[x - 1] !== null ? "L" : "M"}${x} ${100 - (100 * y) / top}${isolated(values, x) ? `h${-last / 100}` : ""}`)).join("");
  const width = last / (last + 1);
  const bars = (values) => values.map((y, x) => (y === null ? "" : `M${x * width} 101V${100 - (y && Math.max(3, (100 * y) / top))}h${0.8 * width}V101Z`)).join("");
  const hoverArea = (x) => (hasBars ? { x: x * width, width } : { x: Math.max(0, x - 0.5), width: x % last ? 1 : 0.5 });
  const reading = ({ name, values }, x) => `${name} ${values[x] === null ? "–" : format(values[x])}`;
  const span = took(1000 * interval * (last + 1));
  const labels = (className, texts) => h("div", { className, "aria-hidden": "true" }, texts.map((text) => h("span", {}, text)));
  return h("figure", { className: hasBars ? "sheet chart filled" : "sheet chart" },
    h("figcaption", {}, h("strong", { style: "overflow-wrap: anywhere" }, title), series.map((each) => h("span", {}, h("i", { className: each.style }), each.summary ?? reading(each, last)))),
    labels("y", [format(top), format(top / 2), "0"]),
    h("svg", { viewBox: `0 0 ${last} 100`, preserveAspectRatio: "none", role: "img", "aria-label": `${title} of the last ${span}: ${peak ? `peak ${format(peak)}` : "no runs"}` },
      h("path", { class: "grid", d: [0, 50, 100].map((y) => `M0 ${y}H${last}`).join("") }),
      series.map((each) => h("path", { class: each.style, d: hasBars ? bars(each.values) : line(each.values) })),
      series[0].values.map((_, x) => h("rect", { ...hoverArea(x), height: 100 },
        h("title", {}, [time(start + x * interval), ...series.map((each) => reading(each, x))].join("\n"))))),
    labels("x", ticks));
}
