// Line charts of throughput and latency. Series differ by dash as well as by colour.
import { get, now } from "./api.js";
import { h } from "./dom.js";
import { rounded, time, took } from "./format.js";
import { polled } from "./poll.js";

const MIN_POINTS = 12;

export default function charts(signal) {
  return polled(signal, 5000, async () => {
    const { runs, interval } = await get("v1/stats", signal);
    const points = [...Array(Math.max(0, MIN_POINTS - runs.length)), ...runs];
    const series = (name, style, read) => ({ name, style, values: points.map((point) => (point ? read(point) : null)) });
    return h("div", { className: "columns" },
      chart("Throughput", interval, (rate) => `${rounded(rate)}/s`, [series("finished", "running", (it) => it.rate), series("failed", "failed dashed", (it) => it.failed / interval)]),
      chart("Latency", interval, took, [series("p50", "running", (it) => it.p50_ms), series("p99", "waiting dashed", (it) => it.p99_ms)]));
  });
}

function chart(title, interval, format, series) {
  const last = series[0].values.length - 1;
  const peak = Math.max(...series.flatMap((each) => each.values));
  const top = peak ? [1, 2, 4, 6, 10].map((factor) => factor * 10 ** Math.floor(Math.log10(peak))).find((each) => each >= peak) : 2;
  const isolated = (values, x) => (values[x - 1] ?? values[x + 1] ?? null) === null;
  const line = (values) => values.map((y, x) => (y === null ? ""
    : `${x && values[x - 1] !== null ? "L" : "M"}${x} ${100 - (100 * y) / top}${isolated(values, x) ? `h${-last / 100}` : ""}`)).join("");
  const reading = ({ name, values }, x) => `${name} ${values[x] === null ? "–" : format(values[x])}`;
  const span = took(1000 * interval * (last + 1));
  const labels = (className, texts) => h("div", { className, "aria-hidden": "true" }, texts.map((text) => h("span", {}, text)));
  return h("figure", { className: "sheet chart" },
    h("figcaption", {}, h("strong", {}, title), series.map((each) => h("span", {}, h("i", { className: each.style }), reading(each, last)))),
    labels("y", [format(top), format(top / 2), "0"]),
    h("svg", { viewBox: `0 0 ${last} 100`, preserveAspectRatio: "none", role: "img", "aria-label": `${title} of the last ${span}: ${peak ? `peak ${format(peak)}` : "no runs"}` },
      h("path", { class: "grid", d: [0, 50, 100].map((y) => `M0 ${y}H${last}`).join("") }),
      series.map((each) => h("path", { class: each.style, d: line(each.values) })),
      series[0].values.map((_, x) => h("rect", { x: Math.max(0, x - 0.5), width: x % last ? 1 : 0.5, height: 100 },
        h("title", {}, [time(now() - (last - x + 1) * interval), ...series.map((each) => reading(each, x))].join("\n"))))),
    labels("x", [`${span} ago`, "now"]));
}
