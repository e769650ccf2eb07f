// A virtual list of runs. Only the visible rows are elements, so ten thousand scroll like ten.
import { may } from "./actions.js";
import { argumentsOf, callOf, nameOf } from "./calls.js";
import { h, render } from "./dom.js";
import { cause, elapsed, phaseOf, time, took } from "./format.js";
import { canCancel, canRetry } from "./run-actions.js";
import { visible } from "./text.js";
import { runLink, runPath, state } from "./ui.js";

const LINE = 20; // pixels, as in style.css
const SPARE_ROWS = 6; // drawn above and below the visible ones

function duration(run) {
  if (run.state !== "going on") return took(run.ms);
  return phaseOf(run) === "scheduled" ? "–" : elapsed(run);
}

export const selectable = (run) => may("runner") && (canCancel(run) || canRetry(run));

/** `shown` (runs) and `chosen` (ids) belong to the caller, who calls `draw` after changing them. `remark(run)` precedes a run's details. */
export function runRows(shown, chosen, choose, remark) {
  const all = h("input", { type: "checkbox", "aria-label": "Choose all listed runs", disabled: !may("runner"), onchange: () => choose(shown, all.checked) });
  const head = h("div", { className: "head", role: "row" },
    [all, "state", "run", "call", "queue", "details", "duration", "submitted"].map((name) => h("span", { role: "columnheader" }, name)));
  const body = h("div", { role: "rowgroup" });
  const element = h("div", { className: "rows sheet", role: "table", "aria-label": "Runs", tabIndex: 0, onscroll: () => requestAnimationFrame(draw) }, head, body);
  const lines = [];
  let linesAbove = [0]; // for each run and for the end, how many runs before it have a line of details

  /** Make room for the details of the listed runs that have some. This may move rows. */
  function fit() {
    linesAbove = [0];
    for (const run of shown) linesAbove.push(linesAbove.at(-1) + (run.reason || run.last_error || run.waiting_for || run.ignored || remark(run) ? 1 : 0));
  }

  /** Returns the visible runs. */
  function draw() {
    if (!element.clientWidth) return []; // the user has left the page
    const height = parseInt(getComputedStyle(element).getPropertyValue("--row"));
    const top = (at) => height * at + LINE * linesAbove[at];
    const rowAt = (y) => {
      const next = linesAbove.findIndex((_, at) => top(at) > y);
      return next < 0 ? shown.length : next - 1;
    };
    body.style.height = `${top(shown.length)}px`;
    all.checked &&= chosen.size > 0;
    const first = Math.max(0, rowAt(element.scrollTop) - SPARE_ROWS);
    const seen = shown.slice(first, rowAt(element.scrollTop + element.clientHeight) + SPARE_ROWS);
    const focused = body.contains(document.activeElement) ? document.activeElement : null;
    const run = focused?.closest(".row").dataset.run;
    while (lines.length < seen.length) { lines.push(line()); body.append(lines.at(-1).made); }
    for (const { made } of lines.splice(seen.length)) made.remove();
    lines.forEach(({ show }, at) => show(seen[at], top(first + at), linesAbove[first + at + 1] > linesAbove[first + at]));
    if (focused && !(focused.isConnected && focused.closest(".row").dataset.run === run)) {
      focused.blur(); // its row shows another run now
      body.querySelector(`[data-run="${CSS.escape(run)}"] ${focused.localName}`)?.focus({ preventScroll: true });
    }
    return seen;
  }

  /** A reusable row: new elements for hundreds of runs a second would pile up in memory. */
  function line() {
    let run, phase;
    const box = h("input", { type: "checkbox", onchange: () => choose([run], box.checked) });
    const link = runLink(" ");
    const cell = (child) => h("span", { role: "cell" }, child);
    const [mark, ...texts] = Array.from({ length: 5 }, () => cell(" "));
    const [name, args] = [h("bdi", {}, " "), h("span", {}, " ")];
    const call = cell([h("b", {}, name), args]);
    const made = h("div", { className: "row", role: "row" }, cell(box), mark, cell(link), call, texts);
    const show = (next, top, isDetailed) => {
      if (phase !== phaseOf(next)) render(mark, state((phase = phaseOf(next))));
      run = next;
      made.dataset.run = link.title = link.firstChild.data = run.run;
      made.style.top = `${top}px`;
      made.classList.toggle("detailed", isDetailed);
      Object.assign(box, { checked: chosen.has(run.run), disabled: !selectable(run), ariaLabel: `Choose ${run.run}` });
      link.href = runPath(run.run);
      name.firstChild.data = nameOf(run);
      args.firstChild.data = visible(argumentsOf(run));
      call.title = visible(callOf(run));
      const values = [run.queue ?? "", visible([remark(run), cause(run)].filter(Boolean).join(" · ")), duration(run), time(run.start)];
      texts.forEach((each, at) => { each.title = each.firstChild.data = values[at]; });
    };
    return { made, show };
  }

  return { element, draw, fit };
}
