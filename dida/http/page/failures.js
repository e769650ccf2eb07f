// The failed runs, grouped by their causes.
import { action, confirmed, roleHint } from "./actions.js";
import { get, listRuns, search } from "./api.js";
import { h } from "./dom.js";
import { count, exceptionFirst, plural, time } from "./format.js";
import { polled, refresh } from "./poll.js";
import { canRetry, retryRuns } from "./run-actions.js";
import { code, note, remember, runLink, runsLink, table, tag } from "./ui.js";

const PERIODS = [["3600", "an hour"], ["86400", "a day"], ["604800", "a week"], ["all", "any time"]];
const COLUMNS = ["cause:text cause", "runs:number", "first:number", "last:number", "latest example:text", "actions:actions single"];

/** Retry the runs of one cause that failed in the last `seconds`, oldest first. */
async function retryAll(group, seconds, expected, signal) {
  const found = [];
  for await (const page of listRuns({ cause: group.cause, expected, since: seconds && `${seconds}s` }, Infinity, signal)) found.push(...page.runs);
  if (!found.length) return "No failed run has this cause any more.";
  const runs = found.filter(canRetry).reverse();
  const leftOut = runs.length < found.length ? `${plural(found.length - runs.length, "archived or compensated run")} cannot be retried.` : "";
  if (!runs.length) throw new Error(leftOut);
  const refusals = runs.some((run) => run.expected) ? `That includes ${plural(runs.filter((run) => run.expected).length, "run")} with an expected error.` : "";
  const consequence = `Each run of ${group.operator} with this cause continues at its failed step. ${refusals} ${leftOut}`;
  return (await confirmed(`Retry ${plural(runs.length, "run")}?`, consequence, "Retry")) && retryRuns(runs);
}

const usualWorker = (usual) => usual && note(`${count(usual.runs)} of the last ${count(usual.of)} failed on ${usual.worker}: check that worker and its machine.`);

const row = (group, seconds, expected, signal) => [
  [h("strong", {}, h("bdi", {}, group.type)), tag(group.cause), group.expected && tag(`${count(group.expected)} expected`), h("div", {}, code(group.operator)), note(code(group.function)), usualWorker(group.mostly_on)],
  runsLink({ cause: group.cause, since: seconds, expected }, count(group.count)),
  time(group.first),
  time(group.last),
  [runLink(group.example), note(h("bdi", {}, exceptionFirst(group.reason, group.reason_parts)))],
  action("Retry all", "runner", () => retryAll(group, seconds, expected, signal), { "data-key": `retry ${seconds} ${expected}` }),
];

export default function failures(main, { query, signal }) {
  const initial = PERIODS.some(([value]) => value === query.get("since")) ? query.get("since") : "86400";
  const period = h("select", { name: "since", onchange }, PERIODS.map(([value, label]) => h("option", { value, selected: value === initial }, label)));
  const withExpected = h("input", { type: "checkbox", name: "expected", checked: query.get("expected") === "true", onchange });

  function onchange() {
    remember({ since: period.value, expected: withExpected.checked });
    refresh();
  }

  async function view() {
    const seconds = period.value === "all" ? "" : period.value;
    const expected = withExpected.checked;
    const { failures: groups, total, warning } = await get(`v1/failures${search({ since: seconds && `${seconds}s`, expected })}`, signal);
    return [
      warning && h("p", { className: "message warning" }, `Warning: ${warning}`),
      table(COLUMNS, groups.map((group) => row(group, seconds, expected, signal)), "No run of this period has failed."),
      total > groups.length && note(`These are the ${count(groups.length)} commonest of ${count(total)} causes.`),
      roleHint("runner", "Retrying"),
    ];
  }

  main.append(h("form", {}, h("label", {}, "Since", period), h("label", {}, "Include expected errors", withExpected)), polled(signal, 5000, view, { steady: true }));
}
