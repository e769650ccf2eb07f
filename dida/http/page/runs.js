// The live and archived runs, with filters and bulk actions.
import { action, button } from "./actions.js";
import { get, listRuns, now, path } from "./api.js";
import { h, render } from "./dom.js";
import { count, phaseOf, plural } from "./format.js";
import { polled } from "./poll.js";
import { canCancel, canRedo, canRetry, cancelSelection, redoRuns, retrySelection } from "./run-actions.js";
import { runRows, selectable } from "./run-rows.js";
import { containsText, runSearch, tryListing } from "./run-search.js";
import { staleNote, watch } from "./stream.js";
import { TAG_HINT, tagsIn } from "./tags.js";
import { problem, remember } from "./ui.js";
import { OWN_CODE, isOpenOn, presentVersion } from "./versions.js";

const KEPT = 10000;
const MANY = 50; // an event with this many new runs delays the redraw
const CALM = 3000; // milliseconds without a gap in the stream after which the list is loaded again
const PHASES = ["scheduled", "queued", "running", "waiting", "parked", "compensating", "done", "failed", "cancelled"];
const PERIODIC_SENDER = "dida.celery.beat."; // as in base/adapters.py
const duration = (run) => (run.state === "going on" ? 1000 * (now() - run.start) : run.ms);
const SORTS = {
  "": (a, b) => b.start - a.start,
  oldest: (a, b) => a.start - b.start,
  slowest: (a, b) => duration(b) - duration(a),
  state: (a, b) => phaseOf(a).localeCompare(phaseOf(b)) || b.start - a.start,
};

function filterForm(query, oninput) {
  const text = (name) => h("input", { name, size: 10, type: "search", value: query.get(name) });
  const choice = (name, ...values) => h("select", { name }, values.map(([value, label = value]) => h("option", { value, selected: value === query.get(name) }, label)));
  return h("form", { className: "filters", onsubmit: (event) => event.preventDefault(), oninput }, Object.entries({
    "Search by id, name or text": h("input", { name: "text", size: 38, type: "search", placeholder: "run id, task id or name", value: query.get("text") }),
    State: choice("state", ["", "all"], ["going on", "in progress"], ...PHASES.map((phase) => [phase])),
    Task: text("operator"),
    Queue: text("queue"),
    ...(query.has("application") && { Application: text("application") }),
    ...(query.has("cause") && { Cause: text("cause") }),
    ...(query.has("expected") && { "Expected errors": choice("expected", ["true", "included"], ["false", "left out"]) }),
    ...(query.has("version") && { Version: text("version") }),
    ...(query.has("on") && { "Open on version": text("on") }),
    ...(query.has("sent_by") && { "Sent by": text("sent_by") }),
    Tags: h("input", { name: "tag", size: 12, type: "search", placeholder: "customer=7", value: query.get("tag") }),
    Key: text("key"),
    Since: choice("since", ["", "any time"], ["300", "5 minutes"], ["3600", "an hour"], ["86400", "a day"], ["604800", "a week"], ["2592000", "30 days"]),
    Order: choice("sort", ["", "newest first"], ["oldest", "oldest first"], ["slowest", "slowest first"], ["state", "by state"]),
  }).map((each) => h("label", {}, each)));
}

/** True for a run that has only sent the task of a beat entry, and has succeeded. */
const isBeatSending = (run) => run.state === "done" && run.operators[0]?.startsWith(PERIODIC_SENDER);

function matcher({ state, operator, queue, application, text, since, tag, key, cause, expected, sent_by, version, on }) {
  const tags = tagsIn(tag);
  if (!tags) return () => false;
  const from = since && !cause ? now() - since : 0; // with a cause, the server selects by the time of the failure
  const part = text.trim().toLowerCase();
  return (run) => (!state || [run.state === "going on" && run.state, run.phase, phaseOf(run)].includes(state)) && run.start >= from
    && (!queue || run.queue === queue) && (!application || run.application === application)
    && tags.every((each) => Object.entries(run.tags ?? {}).some((pair) => pair.join("=") === each))
    && (!cause || run.cause?.startsWith(cause)) && (!sent_by || run.sent_by === sent_by)
    && (!run.expected || (expected ? expected === "true" : !cause))
    && (!version || [run.code, ...(run.earlier_codes ?? [])].some((each) => each?.startsWith(version)))
    && (!on || isOpenOn(run, on))
    && (!key || run.id === key || run.key === key)
    && (!operator || run.operators.some((name) => name.includes(operator)))
    && (!part || containsText(run, part));
}

/** Yield the pages to show. The server finds older runs and the calls of flows, but matches whole operator names only. */
async function* pages({ state, operator, queue, application, since, tag, key, cause, expected, sent_by, version, on, text }, find, signal) {
  const filter = { [state === "going on" ? "state" : "phase"]: state === "scheduled" ? "queued" : state, queue, application, key, cause, expected, sent_by, version, tag: tagsIn(tag), since: since && now() - since };
  if (!filter.tag) return;
  if (on) Object.assign(filter, { state: "going on" }, on !== OWN_CODE && { version: on });
  if (text.trim() && !key) yield* find(text.trim(), filter, signal);
  if (operator) yield* tryListing({ ...filter, operator }, KEPT, signal);
  yield* listRuns(filter, KEPT, signal);
}

export default function runs(main, { query, signal }) {
  const [known, chosen, shown] = [new Map(), new Set(), []];
  let [renewal, reloading, loading, following] = [null, null, null, false];
  const find = runSearch();
  let extent = "loading"; // then "whole", or "partial" if the server has more runs for these filters
  let held = 0; // runs that have arrived while the list must not move
  const filter = filterForm(query, ({ target }) => {
    remember(settings());
    chosen.clear(); // never act on runs that the filter hides
    if (target.name !== "sort") {
      loading?.abort();
      extent = "loading";
      loadIn(250, arrange);
    }
    arrange();
  });
  const settings = () => Object.fromEntries(new FormData(filter));
  const beat = h("input", { type: "checkbox", onchange: () => { chosen.clear(); arrange(); } });
  const beatChoice = h("label", { className: "inline", hidden: true }, beat, "Show beat's sendings");
  const total = h("p", { className: "quiet", role: "status" });
  const behind = h("p", { className: "quiet", hidden: true }, "Catching up: some runs may be missing.");
  const more = button("", () => { rows.element.scrollTop = 0; arrange(); }, { hidden: true });
  const bulk = [["Retry", canRetry, retrySelection], ["Redo", canRedo, redoRuns], ["Cancel", canCancel, cancelSelection]].map(([verb, applies, apply]) => {
    const targets = () => [...chosen].map((id) => known.get(id)).filter((run) => run && applies(run));
    const perform = async () => {
      const found = targets();
      const outcome = await apply(found).catch((caught) => {
        choose(caught.succeeded ?? [], false); // a second try is for the refused ones
        throw caught;
      });
      if (outcome) choose(found, false);
      return outcome;
    };
    return { verb, targets, element: action(`${verb} chosen runs`, "runner", perform, { disabled: true }) };
  });
  const error = h("div");
  const rows = runRows(shown, chosen, choose, query.has("version") || query.has("on") ? presentVersion : () => "");
  main.append(filter, staleNote(signal), error, h("div", { className: "tools" }, bulk.map((each) => each.element), total, beatChoice, more, behind), rows.element, polled(signal, 3000, refreshVisible));

  function choose(some, yes) {
    for (const run of some) if (!yes) chosen.delete(run.run); else if (selectable(run)) chosen.add(run.run);
    draw();
  }

  function draw() {
    for (const { verb, targets, element } of bulk) {
      const number = targets().length;
      element.disabled = !number;
      render(element, `${verb} chosen runs${number ? ` (${count(number)})` : ""}`);
    }
    more.hidden = !held;
    render(more, `${held} new`);
    rows.draw();
  }

  const isListed = (run) => beatChoice.hidden || beat.checked || !isBeatSending(run);

  function arrange() {
    const { text, operator, application, key } = settings();
    const found = [...known.values()].filter(matcher(settings()));
    beatChoice.hidden = Boolean(text.trim() || operator || application || key) || !found.some(isBeatSending); // a search hides nothing
    shown.length = held = 0;
    for (const run of found) if (isListed(run)) shown.push(run);
    shown.sort(SORTS[settings().sort]);
    rows.fit();
    render(total, totalText());
    draw();
  }

  /** Matches the runs that the server lists in full, and among which this page looks for a text or a part of a name. */
  const scope = () => matcher({ ...settings(), text: "", operator: "" });

  function totalText() {
    if (!tagsIn(settings().tag)) return `No run matches. ${TAG_HINT}`;
    const searched = plural([...known.values()].filter(scope()).length, "run");
    const advice = extent === "partial" ? ". Narrow the filters to see older ones." : "";
    const hint = !shown.length && tagsIn(settings().text)?.length ? `${advice ? "" : "."} To search by tag, use the Tags field.` : "";
    return `${count(shown.length)} of ${extent === "whole" ? "" : "at least "}${searched}${advice}${hint}`;
  }

  /** Show what has changed; new runs only if the list may move. */
  function renew() {
    renewal = null;
    if (!rows.element.matches(":hover, :focus-within") && !rows.element.scrollTop) { arrange(); return; }
    shown.forEach((run, at) => { shown[at] = known.get(run.run) ?? run; });
    const listed = new Set(shown.map((run) => run.run));
    held = [...known.values()].filter((run) => !listed.has(run.run) && isListed(run)).filter(matcher(settings())).length;
    draw();
  }

  /** Store runs, except those of which something newer than `asOf` is known. Returns how many are new. */
  function learn(some, asOf) {
    const before = known.size;
    for (const { steps, ...run } of some) if (!(known.get(run.run)?.asOf > asOf)) known.set(run.run, { ...run, asOf });
    const added = known.size - before;
    if (known.size > 1.2 * KEPT) {
      const matches = matcher(settings());
      const surplus = [...known.values()].sort((a, b) => matches(b) - matches(a) || b.start - a.start).slice(KEPT);
      for (const run of surplus) known.delete(run.run);
      if (surplus.some(scope())) extent = "partial";
    }
    return added;
  }

  function loadIn(delay, show) {
    clearTimeout(reloading);
    reloading = setTimeout(async () => {
      loading?.abort();
      loading = new AbortController();
      const [ending, asOf, wanted] = [AbortSignal.any([signal, loading.signal]), performance.now(), settings()];
      let warning = "";
      let hasMore = false;
      try {
        for await (const page of pages(wanted, find, ending)) {
          warning ||= page.warning;
          hasMore = Boolean(page.cursor);
          learn(page.runs.map((run) => ({ ...run, key: wanted.key })), asOf); // a gateway with roles stores keys under the caller's name
          show();
        }
        const matches = matcher(wanted); // a run that is no longer listed has moved on during a gap in the stream
        for (const run of known.values()) if (run.asOf < asOf && matches(run)) known.delete(run.run);
        if (extent !== "partial") extent = hasMore ? "partial" : "whole";
        render(total, totalText());
        show();
        behind.hidden = true;
        render(error, warning && h("p", { className: "message warning" }, `Warning: ${warning}`));
      } catch (caught) {
        if (ending.aborted) return;
        render(error, problem(caught));
        if (!(caught.status < 500)) loadIn(CALM, renew);
      }
    }, delay);
  }

  /** The stream reports neither the calls of flows nor why a run is still queued. */
  async function refreshVisible() {
    for (const run of rows.draw().filter((each) => (each.parent && each.state === "going on") || each.phase === "queued" || each.stage)) {
      const asOf = performance.now();
      const { state, phase, stage, began, ms, reason, waiting_for, last_error, next_attempt } = await get(path`v1/runs/${run.run}`, signal).catch(() => run);
      learn([{ ...run, state, phase, stage, began, ms, reason, waiting_for, last_error, next_attempt }], asOf);
    }
    if (shown.length) renew();
  }

  loadIn(0, arrange);
  addEventListener("resize", rows.draw, { signal });
  watch((kind, data) => {
    if (kind === "deleted") {
      const matches = matcher(settings());
      for (const run of known.values()) if (!matches(run)) known.delete(run.run);
      loadIn(0, arrange);
    }
    if (kind !== "runs") return;
    if (data.gap && following && data.runs.some((run) => known.get(run.run)?.phase !== run.phase)) {
      behind.hidden = false; // the stream has left runs out: get them when the rush is over
      loadIn(CALM, renew);
    }
    following = true;
    if (learn(data.runs, performance.now()) < MANY) renew();
    else renewal ??= setTimeout(renew, 800);
  }, signal);
}
