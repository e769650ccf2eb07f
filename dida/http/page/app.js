// The router. A page is a function (element, { name, query, signal }); `signal` aborts when the user leaves it.
import { identify, notify } from "./actions.js";
import { ROOT } from "./api.js";
import { h } from "./dom.js";
import failures from "./failures.js";
import live from "./live.js";
import nodes from "./nodes.js";
import operators from "./operators.js";
import queues from "./queues.js";
import { record, records } from "./records.js";
import run from "./run.js";
import runs from "./runs.js";
import schedules from "./schedules.js";
import start from "./start.js";
import { follow, watch } from "./stream.js";
import { navigate, problem } from "./ui.js";

const PAGES = new Map([
  ["", ["Live", live]],
  ["runs", ["Runs", runs]],
  ["runs/*", ["Run", run]],
  ["failures", ["Failures", failures]],
  ["start", ["Start a run", start]],
  ["queues", ["Queues", queues]],
  ["schedules", ["Schedules", schedules]],
  ["operators", ["Tasks", operators]],
  ["records", ["Records", records]],
  ["records/*", ["Record", record]],
  ["nodes", ["Nodes", nodes]],
]);
const MISSING = ["Not found", (place) => place.append(h("p", {}, "There is no such page."))];
const main = document.getElementById("main");
let visit;

async function show() {
  visit?.abort();
  visit = new AbortController();
  notify("");
  const [first, ...rest] = location.pathname.slice(ROOT.length).split("/");
  const [title, page] = PAGES.get(rest[0] ? `${first}/*` : first) ?? MISSING;
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.pathname === ROOT + first ? "page" : null;
  const place = h("div");
  main.replaceChildren(place);
  try {
    const name = decodeURIComponent(rest.join("/"));
    document.title = `${name || title} · DIDA`;
    place.append(h("h1", {}, `${title} ${name}`.trim()));
    await page(place, { name, query: new URLSearchParams(location.search), signal: visit.signal });
  } catch (caught) {
    place.append(problem(caught));
  }
}

// Relative links would change their meaning with each navigation.
for (const link of document.querySelectorAll("header a, link[rel=icon]")) link.setAttribute("href", link.href);
document.addEventListener("click", (event) => {
  const link = event.target.closest?.("a[href]");
  if (!link || event.defaultPrevented || event.button || event.metaKey || event.ctrlKey || event.shiftKey) return;
  event.preventDefault();
  if (link.hash) main.focus();
  else navigate(link.href);
});
watch((kind, data) => {
  if (kind === "nodes") document.getElementById("insecure").hidden = !data.nodes.some((node) => node.insecure_network);
});
await identify();
addEventListener("popstate", show);
show();
follow();
