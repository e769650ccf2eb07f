// The records, and for one of them its versions with the runs that wrote them.
import { get } from "./api.js";
import { h } from "./dom.js";
import { exact, keyLink, note, problem, remember, runLink, table } from "./ui.js";

const MAX_CHARACTERS = 200;
const MAX_LINES = 3;

function beginningOf(text) {
  const shown = text.slice(0, MAX_CHARACTERS).split("\n", MAX_LINES).join("\n");
  return shown === text ? text : `${shown}…`;
}

export function records(main, { query }) {
  const input = h("input", { type: "search", size: 30, value: query.get("prefix") ?? "" });
  const found = h("div");
  const next = h("button", { type: "button", hidden: true }, "More");
  let asked = 0;
  let rows = [];
  async function load(cursor = "") {
    const turn = ++asked;
    remember({ prefix: input.value });
    try {
      const page = await get(`v1/records?limit=200&prefix=${encodeURIComponent(input.value)}${cursor && `&cursor=${encodeURIComponent(cursor)}`}`);
      if (turn !== asked) return;
      rows = [...(cursor ? rows : []), ...page.records];
      found.replaceChildren(table(["record:text", "value:text", "version"],
        rows.map((each) => [keyLink(each.key), exact(beginningOf(each.value)), h("span", { className: "code" }, each.version)]), "No record begins with that."));
      next.hidden = !page.cursor;
      next.onclick = () => load(page.cursor);
    } catch (caught) {
      found.replaceChildren(problem(caught));
    }
  }
  main.append(h("form", { onsubmit: (event) => event.preventDefault(), oninput: () => load() }, h("label", {}, "Begins with", input)), found, next);
  load();
}

/** Return the kept runs that have changed a record, by the versions that they wrote. */
export async function writersOf(key, signal) {
  const { runs } = await get(`v1/runs?limit=1000&record=${encodeURIComponent(key)}`, signal).catch(() => ({ runs: [] }));
  return new Map(runs.flatMap((run) => (run.wrote ?? []).map((version) => [version, run])));
}

export function record(main, { name: key }) {
  const found = h("div");
  main.append(found);
  (async () => {
    const [{ versions }, writers] = await Promise.all([get(`v1/records/${encodeURIComponent(key)}/versions`), writersOf(key)]);
    found.replaceChildren(table(["version", "value:text", "written by"],
      versions.map((each) => {
        const run = writers.get(each.version);
        const who = run ? [runLink(run.run), ` ${run.operators.join(" → ")}`] : h("span", { className: "quiet" }, "a client, or a run that is not kept any more");
        return [h("span", { className: "code" }, each.version), typeof each.value === "string" ? exact(each.value) : h("span", { className: "quiet" }, "deleted"), who];
      }), "No version is kept."), note("Older versions are not shown: the store keeps only the newest, 10 by default, and none from before a deletion."));
  })().catch((caught) => found.replaceChildren(problem(caught)));
}
