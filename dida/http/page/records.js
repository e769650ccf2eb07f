// The records, and for one of them its versions with the runs that wrote them.
import { button } from "./actions.js";
import { Refusal, get, path, search } from "./api.js";
import { h, render } from "./dom.js";
import { polled, refresh } from "./poll.js";
import { exact, isDots, keyLink, note, problem, remember, runLink, table } from "./ui.js";

const PAGE_SIZE = 200;
const MAX_CHARACTERS = 200;
const MAX_LINES = 3;

function beginningOf(text) {
  const shown = text.slice(0, MAX_CHARACTERS).split("\n", MAX_LINES).join("\n");
  return shown === text ? text : `${shown}…`;
}

export function records(main, { query, signal }) {
  if (query.has("key")) {
    render(main.querySelector("h1"), `Record ${query.get("key")}`);
    return record(main, { name: query.get("key"), signal });
  }
  let pages = 1;
  const input = h("input", { type: "search", size: 30, value: query.get("prefix") ?? "", oninput: () => show(1) });
  function show(wanted) {
    pages = wanted;
    remember({ prefix: input.value });
    refresh();
  }
  return main.append(h("form", { onsubmit: (event) => event.preventDefault() }, h("label", {}, "Begins with", input)), polled(signal, 5000, async () => {
    const [prefix, rows] = [input.value, []];
    let cursor = "";
    for (let left = pages; left > 0 && cursor !== undefined; left -= 1) {
      const page = await get(`v1/records${search({ limit: PAGE_SIZE, prefix, cursor })}`, signal);
      rows.push(...page.records.map((each) => [keyLink(each.key), exact(beginningOf(each.value)), h("span", { className: "code" }, each.version)]));
      cursor = page.cursor;
    }
    return [table(["record:text", "value:text", "version"], rows, prefix ? "No record begins with that." : "There are no records yet."), cursor && button("More", () => show(pages + 1))];
  }, { steady: true }));
}

/** Return a record's versions, newest first. A key that no path can name has only its newest. */
export async function versionsOf(key, signal) {
  if (!isDots(key)) return (await get(path`v1/records/${key}/versions`, signal)).versions;
  const [first] = (await get(`v1/records${search({ prefix: key, limit: 1 })}`, signal)).records;
  if (first?.key !== key) throw new Refusal(404, { code: "no-such-record" });
  return [first];
}

/** Return the kept runs that have changed a record, by the versions that they wrote. */
export async function writersOf(key, signal) {
  const { runs } = await get(`v1/runs?limit=1000&record=${encodeURIComponent(key)}`, signal).catch(() => ({ runs: [] }));
  return new Map(runs.flatMap((run) => (run.wrote ?? []).map((version) => [version, run])));
}

export function record(main, { name: key, signal }) {
  let writers = {};
  main.append(polled(signal, 2000, async () => {
    const versions = await versionsOf(key, signal).catch((caught) => {
      if (caught.code !== "no-such-record") throw caught;
      return caught; // it may yet be written
    });
    if (versions instanceof Refusal) return problem(versions);
    if (writers.newest !== versions[0]?.version || !writers.isSettled) { // a run is listed as a writer only once its step has ended
      writers = { newest: versions[0]?.version, isSettled: writers.newest === versions[0]?.version, runs: await writersOf(key, signal) };
    }
    const rows = versions.map((each) => {
      const run = writers.runs.get(each.version);
      const who = run ? [runLink(run.run), ` ${run.operators.join(" → ")}`] : h("span", { className: "quiet" }, "a client, or a run that is not kept any more");
      return [h("span", { className: "code" }, each.version), typeof each.value === "string" ? exact(each.value) : h("span", { className: "quiet" }, "deleted"), who];
    });
    return [table(["version", "value:text", "written by"], rows, "No version is kept."),
      note(isDots(key) ? "Older versions are not shown, because a browser cannot ask for those of this key." : "Older versions are not shown: the store keeps only the newest, 10 by default, and none from before a deletion.")];
  }));
}
