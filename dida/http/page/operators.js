// Operators and deployments, with their recent rate, errors and latency.
import { action, button, confirmed, needs, notify, roleHint } from "./actions.js";
import { ROOT, get, path, set } from "./api.js";
import { h } from "./dom.js";
import { count, plural, rounded, time, took } from "./format.js";
import { polled, refresh } from "./poll.js";
import { upgradeFlows } from "./run-actions.js";
import { code, navigate, note, remember, runsLink, section, table, tag } from "./ui.js";
import { OWN_CODE } from "./versions.js";

const FIGURES = ["rate:number", "errors:number", "p50:number", "p99:number"];
const MAX_ROWS = 200;
const CATALOG_AGE = 15000; // listing operators asks every worker

export default function operators(main, { query, signal }) {
  const filter = h("input", { type: "search", value: query.get("name"), oninput: () => { remember({ name: filter.value }); refresh(); } });
  let catalog = { loaded: 0 };
  main.append(h("div", { className: "tools" }, h("label", {}, "Name", filter)), polled(signal, 2000, async () => {
    const [stats, deployed] = await Promise.all([get("v1/stats", signal), get("v1/deployments", signal)]);
    const { current } = deployed;
    if (catalog.current !== current || Date.now() > catalog.loaded + CATALOG_AGE) catalog = { ...(await get("v1/operators", signal)), current, loaded: Date.now() };
    const [byOperator, byVersion] = [stats.operators, stats.deployments].map((each) => new Map(Object.entries(each)));
    const found = catalog.operators.filter((each) => each.operator.toLowerCase().includes(filter.value.toLowerCase()));
    return [
      h("p", { className: "quiet" }, current ? ["Deployment ", code(current), " is current."] : "Workers use their own folders.", ` Figures cover the last ${took(1000 * stats.window)}.`),
      table(["task:text", "workers", ...FIGURES, "actions:actions single"], found.slice(0, MAX_ROWS).map((each) => row(each, byOperator.get(each.operator))), "No tasks found."),
      found.length > MAX_ROWS && note(`Showing ${MAX_ROWS} of ${count(found.length)}. Filter by name to see the others.`),
      roleHint("runner", "Starting a run"),
      deploymentSection(deployed, byVersion),
    ];
  }));
}

function deploymentSection({ current, previous, deployments, other_flows: otherFlows = {} }, byVersion) {
  const openRuns = (on, total) => (total ? runsLink({ on }, count(total)) : "0");
  const rows = deployments.map((each) => [[runsLink({ version: each.version }, code(each.version)), each.current && tag("current"), each.version === previous && tag("previous")],
    time(each.deployed), count(each.files), openRuns(each.version, each.open_runs), ...figures(byVersion.get(each.version)),
    !each.current && action("Make current", "admin", () => activate(each.version))]);
  if (otherFlows[""]) rows.push([["the workers' own code", note("only flows are counted")], "–", "–", openRuns(OWN_CODE, otherFlows[""]), ...figures(), ""]);
  const rollback = previous ? ["A rollback goes to ", code(previous), "."] : previous === "" ? "A rollback goes to the workers' own code." : current && "There is no earlier version to roll back to.";
  return section("Deployments", h("div", { className: "tools" }, action("Upgrade open flows…", "admin", () => upgradeFlows("v1/upgrades"))),
    table(["version", "deployed", "files:number", "open runs:number", ...FIGURES, "actions:actions"], rows, ["Nothing is deployed. Ship code with ", code("dida deploy"), "."]),
    rollback && h("p", { className: "quiet" }, rollback), roleHint("admin", "Changing the deployment or upgrading flows"));
}

/** A function without annotations is described with `Any` throughout. */
const withoutAny = (signature = "") => signature.replace(/: Any(?=[,)]| = )| -> Any$/g, "");

function row({ operator, signature, summary, problem, workers }, stats) {
  return [[runsLink({ operator }, operator), h("wbr"), code(withoutAny(signature)), summary && note(summary), problem && h("div", { className: "failed" }, problem)], workers.join(", ") || "none", ...figures(stats),
    !problem && button("Start", () => navigate(ROOT + path`start?operator=${operator}`), { "aria-label": `Start ${operator}`, ...needs("runner") })];
}

function figures(stats) {
  if (!stats) return FIGURES.map(() => "–");
  const errors = stats.failed && h("span", { className: "failed" }, `${count(stats.failed)} (${rounded((100 * stats.failed) / stats.count)}%)`);
  return [`${rounded(stats.rate)}/s`, errors, took(stats.p50_ms), took(stats.p99_ms)];
}

async function activate(version) {
  if (!(await confirmed(`Make ${version} current?`, "New runs will use this version. So will most tasks that wait for another attempt. Other runs in progress keep theirs.", "Deploy"))) return "";
  notify(`Checking ${version} on the workers…`);
  const staying = Object.values((await set("v1/deployments", { version })).other_flows ?? {}).reduce((sum, each) => sum + each, 0);
  return `Deployed ${version}.${staying ? ` Still on other code: ${plural(staying, "open flow")}. Use “Upgrade open flows…” to move them. That keeps their results: if a task's were wrong, follow the version's link and redo it instead.` : ""}`;
}
