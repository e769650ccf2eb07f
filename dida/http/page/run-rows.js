// A virtual list of runs. Only the visible rows are elements, so ten thousand scroll like ten.
import { may } from "./actions.js";
import { h, render } from "./dom.js";
import { age, cause, phaseOf, time, took } from "./format.js";
import { canCancel, canRetry } from "./run-actions.js";
import { runLink, runPath, state } from "./ui.js";

export const selectable = (run) => may("runner") && (canCancel(run) || canRetry(run));

/** `shown` (runs) and `chosen` (ids) belong to the caller, who calls `draw` after changing them. */
export function runRows(shown, chosen, choose) {
  const all = h("input", { type: "checkbox", "aria-label": "Choose all listed runs", disabled: !may("runner"), onchange: () => choose(shown, all.checked) });
  const head = h("div", { className: "head", role: "row" },
    [all, "state", "run", "operators", "input", "details", "duration", "submitted"].map((name) => h("span", { role: "columnheader" }, name)));
  const body = h("div", { role: "rowgroup" });
  const element = h("div", { className: "rows sheet", role: "table", "aria-label": "Runs", tabIndex: 0, onscroll: () => requestAnimationFrame(draw) }, head, body);
  const lines = [];

  /** Returns the visible runs. */
  function draw() {
    const height = parseInt(getComputedStyle(element).getPropertyValue("--row"));
    if (!height) return []; // the user has left the page
    body.style.height = `${height * shown.length}px`;
    all.checked &&= chosen.size > 0;
    const first = Math.max(0, Math.floor(element.scrollTop / height) - 5);
    const seen = shown.slice(first, first + Math.ceil(element.clientHeight / height) + 12);
    const focused = body.contains(document.activeElement) ? document.activeElement : null;
    const run = focused?.closest(".row").dataset.run;
    while (lines.length < seen.length) { lines.push(line()); body.append(lines.at(-1).made); }
    for (const { made } of lines.splice(seen.length)) made.remove();
    lines.forEach(({ show }, at) => show(seen[at], height * (first + at)));
    if (focused && !(focused.isConnected && focused.closest(".row").dataset.run === run)) {
      focused.blur(); // its row shows another run now
      body.querySelector(`[data-run="${CSS.escape(run)}"] ${focused.localName}`)?.focus({ preventScroll: true });
    }
    return seen;
  }

  /** A reusable row: new elements for hundreds of runs a second would pile up in memory. */
  function line() {
    let run;
    const box = h("input", { type: "checkbox", onchange: () => choose([run], box.checked) });
    const link = runLink(" ");
    const cell = (child) => h("span", { role: "cell" }, child);
    const [mark, ...texts] = Array.from({ length: 6 }, () => cell(" "));
    const made = h("div", { className: "row", role: "row" }, cell(box), mark, cell(link), texts);
    const show = (next, top) => {
      if (!run || phaseOf(run) !== phaseOf(next)) render(mark, state(phaseOf(next)));
      run = next;
      made.dataset.run = link.title = link.firstChild.data = run.run;
      made.style.top = `${top}px`;
      Object.assign(box, { checked: chosen.has(run.run), disabled: !selectable(run), ariaLabel: `Choose ${run.run}` });
      link.href = runPath(run.run);
      const values = [run.operators.join(" → "), run.input, cause(run), run.state === "going on" ? age(run.start) : took(run.ms), time(run.start)];
      texts.forEach((each, at) => { each.title = each.firstChild.data = values[at]; });
    };
    return { made, show };
  }

  return { element, draw };
}
