// The pages by their addresses. Each page is a function (main, words, query): it fills `main`, and returns how to stop.
import { follow, h, problem, watch } from "./ui.js";
import live from "./live.js";
import nodes from "./nodes.js";
import { record, records } from "./records.js";
import run from "./run.js";
import runs from "./runs.js";

const PAGES = [
  [/^\/$/, "Live", live],
  [/^\/runs$/, "Runs", runs],
  [/^\/runs\/([^/]+)$/, "Run", run],
  [/^\/records$/, "Records", records],
  [/^\/records\/([^/]+)$/, "Record", record],
  [/^\/nodes$/, "Nodes", nodes],
];
const main = document.getElementById("main");
let stop = () => {};

function show() {
  stop();
  stop = () => {};
  const [pattern, title, page] = PAGES.find(([each]) => each.test(location.pathname)) ?? [/^/, "Nothing here", () => main.append(h("p", {}, "There is no such page."))];
  const words = pattern.exec(location.pathname).slice(1).map(decodeURIComponent);
  document.title = `${words[0] ?? title} · DIDA`;
  for (const link of document.querySelectorAll("nav a")) {
    const here = link.pathname === "/" ? location.pathname === "/" : location.pathname.startsWith(link.pathname);
    link.toggleAttribute("aria-current", here);
    if (here) link.setAttribute("aria-current", "page");
  }
  main.replaceChildren(h("h1", {}, words[0] ? `${title} ${words[0]}` : title));
  try {
    stop = page(main, words, new URLSearchParams(location.search)) ?? stop;
  } catch (caught) {
    main.append(problem(caught));
  }
}

document.addEventListener("click", (event) => {
  const link = event.target.closest?.("a[href^='/']");
  if (!link || event.defaultPrevented || event.button || event.metaKey || event.ctrlKey || event.shiftKey) return;
  event.preventDefault();
  history.pushState(null, "", link.href);
  show();
  main.focus({ preventScroll: true });
  scrollTo(0, 0);
});
addEventListener("popstate", show);
watch((kind, data) => {
  if (kind === "nodes") document.getElementById("insecure").hidden = !data.nodes.some((node) => node.insecure_network);
});
show();
follow();
