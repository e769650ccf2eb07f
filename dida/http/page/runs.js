// All runs that the scheduler keeps. Only the rows in sight are elements, so ten thousand scroll as ten do.
import { get, h, problem, runLink, runPath, state, time, took, watch } from "./ui.js";

const ROW = 32;
const PAGE = 1000;
const KEPT = 10000;
const MANY = 50; // new runs in one message from which on the list is renewed a little later, with those that follow
const CALM = 3000; // milliseconds without a gap in the stream after which the list is loaded again
const SORTS = {
  newest: (a, b) => b.start - a.start,
  slowest: (a, b) => b.ms - a.ms,
  state: (a, b) => a.state.localeCompare(b.state) || b.start - a.start,
};

export default function runs(main, words, query) {
  const known = new Map();
  const chosen = new Set();
  const shown = [];
  let renewal = null; // the time at which the list is renewed
  let following = false;
  let catchingUp = null;
  const lines = []; // the rows that are elements
  let held = 0; // runs that have begun while the list must not move
  const field = (name, input) => { input.value = query.get(name) ?? input.value; input.name = name; return input; };
  const choice = (name, ...values) => field(name, h("select", {}, values.map(([value, text]) => h("option", { value }, text))));
  const filter = h("form", { onsubmit: (event) => event.preventDefault(), oninput: () => { remember(); arrange(); } },
    h("label", {}, "State", choice("state", ["", "all"], ["going on", "running"], ["done", "done"], ["failed", "failed"])),
    h("label", {}, "Operator", field("operator", h("input", { size: 18 }))),
    h("label", {}, "Text", field("text", h("input", { size: 18, type: "search" }))),
    h("label", {}, "Since", choice("since", ["", "any time"], ["300", "5 minutes"], ["3600", "an hour"], ["86400", "a day"])),
    h("label", {}, "Order", choice("sort", ["newest", "newest first"], ["slowest", "slowest first"], ["state", "by state"])));
  const count = h("p", { className: "quiet", role: "status" });
  const behind = h("p", { className: "quiet", hidden: true }, "Catching up: some runs may be missing.");
  const more = h("button", { type: "button", hidden: true, onclick: () => { rows.scrollTop = 0; arrange(); } });
  const cancel = h("button", { type: "button", disabled: true, onclick: cancelChosen }, "Cancel chosen runs");
  const all = h("input", { type: "checkbox", "aria-label": "Choose all listed runs that go on", onchange: () => choose(shown, all.checked) });
  const head = h("div", { className: "head", role: "row" }, [all, "state", "run", "input", "operators", "took", "began"].map((name, at) => h("span", { role: "columnheader", className: at === 5 ? "number" : "" }, name)));
  const body = h("div", { role: "rowgroup" });
  const rows = h("div", { className: "rows sheet", role: "table", "aria-label": "Runs", tabIndex: 0, onscroll: () => requestAnimationFrame(draw) }, head, body);
  main.append(filter, h("div", { className: "tools" }, count, more, cancel, behind), rows);

  function remember() {
    const given = [...new FormData(filter)].filter(([name, value]) => value && !(name === "sort" && value === "newest"));
    history.replaceState(null, "", given.length ? `?${new URLSearchParams(given)}` : location.pathname);
  }

  function arrange() {
    const { state: wanted, operator, text, since, sort } = Object.fromEntries(new FormData(filter));
    const from = since ? Date.now() / 1000 - since : 0;
    const part = text.toLowerCase();
    const fits = (run) => (!wanted || run.state === wanted) && run.start >= from
      && (!operator || run.operators.some((name) => name.includes(operator)))
      && (!part || `${run.run} ${run.input} ${run.application ?? ""} ${run.reason ?? ""}`.toLowerCase().includes(part));
    shown.length = 0; // the same list each time: it has ten thousand places
    for (const run of known.values()) if (fits(run)) shown.push(run);
    shown.sort(SORTS[sort]);
    count.textContent = `${shown.length.toLocaleString()} of ${known.size.toLocaleString()} runs`;
    held = 0;
    more.hidden = true;
    body.style.height = `${ROW * shown.length}px`;
    draw();
  }

  /** Show what has changed; new runs only if the list may move. */
  function renew() {
    renewal = null;
    if (!rows.matches(":hover, :focus-within") && !rows.scrollTop) { arrange(); return; }
    shown.forEach((run, at) => { shown[at] = known.get(run.run) ?? run; });
    more.hidden = !held;
    more.textContent = `${held} new`;
    draw();
  }

  function draw() {
    const first = Math.max(0, Math.floor(rows.scrollTop / ROW) - 5);
    const seen = shown.slice(first, first + Math.ceil(rows.clientHeight / ROW) + 12);
    const focused = body.contains(document.activeElement) ? document.activeElement : null;
    const run = focused?.closest(".row").dataset.run;
    while (lines.length < seen.length) { lines.push(line()); body.append(lines.at(-1).made); }
    for (const { made } of lines.splice(seen.length)) made.remove();
    lines.forEach(({ show }, at) => show(seen[at], first + at));
    if (focused && !(focused.isConnected && focused.closest(".row").dataset.run === run)) {
      focused.blur(); // it shows another run now, which nobody has chosen
      body.querySelector(`[data-run="${CSS.escape(run)}"] ${focused.localName}`)?.focus({ preventScroll: true });
    }
  }

  /** A row, and how it shows a run. New elements for each of hundreds of runs a second would pile up in memory. */
  function line() {
    let run;
    const box = h("input", { type: "checkbox", onchange: () => choose([run], box.checked) });
    const link = runLink("", " ");
    const cell = (className, child) => h("span", { role: "cell", className }, child);
    const mark = cell("", "");
    const texts = [cell("", " "), cell("", " "), cell("number", " "), cell("", " ")];
    const made = h("div", { className: "row", role: "row" }, cell("", box), mark, cell("", link), texts);
    const show = (next, place) => {
      if (run?.state !== next.state) mark.replaceChildren(state(next.state));
      run = next;
      made.dataset.run = run.run;
      made.style.top = `${ROW * (place + 1)}px`;
      Object.assign(box, { checked: chosen.has(run.run), disabled: run.state !== "going on", ariaLabel: `Choose ${run.run}` });
      link.href = runPath(run.run);
      link.firstChild.data = run.run;
      const shown = [run.input, run.reason ?? run.operators.join(" → "), run.state === "going on" ? "" : took(run.ms), time(run.start)];
      texts.forEach((each, at) => { each.title = each.firstChild.data = shown[at]; });
    };
    return { made, show };
  }

  function choose(runs, yes) {
    for (const run of runs) if (!yes) chosen.delete(run.run); else if (run.state === "going on") chosen.add(run.run);
    cancel.disabled = !chosen.size;
    draw();
  }

  async function cancelChosen() {
    cancel.disabled = true;
    all.checked = false;
    const results = await Promise.allSettled([...chosen].filter((run) => known.get(run)?.state === "going on").map((run) => get(`/v1/runs/${encodeURIComponent(run)}/cancel`, {})));
    chosen.clear();
    const refused = results.find((each) => each.status === "rejected");
    if (refused) main.insertBefore(problem(refused.reason), filter);
  }

  const ending = new AbortController();
  async function load(show) {
    try {
      for (let cursor = "", pages = 1; ; pages += 1) {
        const page = await get(`/v1/runs?limit=${PAGE}${cursor && `&cursor=${encodeURIComponent(cursor)}`}`, undefined, ending.signal);
        for (const run of page.runs) {
          if (!known.has(run.run)) held += 1;
          if ((known.get(run.run)?.state ?? "going on") === "going on") known.set(run.run, run);
        }
        show();
        if (!page.cursor || pages * PAGE >= KEPT) return;
        cursor = page.cursor;
      }
    } catch (caught) {
      if (!ending.signal.aborted) main.insertBefore(problem(caught), filter);
    }
  }
  load(arrange);

  const stop = watch((kind, data) => {
    if (kind !== "runs") return;
    const isNews = (run) => known.get(run.run)?.state !== run.state;
    if (data.gap && following && data.runs.some(isNews)) { // the stream has left runs out: get them when the rush is over
      clearTimeout(catchingUp);
      behind.hidden = false;
      catchingUp = setTimeout(() => { behind.hidden = true; load(renew); }, CALM);
    }
    following = true;
    const begun = data.runs.filter((run) => !known.has(run.run)).length;
    for (const { steps, ...run } of data.runs) known.set(run.run, run); // the steps are most of it, and not shown here
    if (known.size > 1.2 * KEPT) for (const run of [...known.values()].sort(SORTS.newest).slice(KEPT)) known.delete(run.run);
    held += begun;
    if (begun < MANY) renew();
    else renewal ??= setTimeout(renew, 800); // of hundreds a second nobody reads more
  });
  return () => { stop(); clearTimeout(renewal); clearTimeout(catchingUp); ending.abort(); };
}
