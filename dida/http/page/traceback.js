// A failed run's traceback, with the application's frames marked.
import { h } from "./dom.js";
import { withoutColours } from "./text.js";
import { block, note, section } from "./ui.js";

const CARETS = /^[ |]+[~^]+$/; // they point at nothing once lines wrap, so narrow windows hide them
const indentOf = (line) => line.match(/^[ |]*/)[0].length;

/** The index after the frame that begins at `start`. Its source lines are indented further. */
function endOfFrame(lines, start) {
  let end = start + 1;
  while (end < lines.length && indentOf(lines[end]) > indentOf(lines[start])) end += 1;
  return end;
}

export function tracebackView({ traceback, application_frames: marked = [] }) {
  if (!traceback) return null;
  const lines = withoutColours(traceback).split("\n");
  const parts = [];
  for (let at = 0; at < lines.length; ) {
    const end = marked.includes(at) ? endOfFrame(lines, at) : at + 1;
    const text = lines.slice(at, end).map((line) => (CARETS.test(line) ? h("span", { className: "carets" }, `${line}\n`) : `${line}\n`));
    parts.push(marked.includes(at) ? h("mark", {}, text) : text);
    at = end;
  }
  return section("Traceback", block(parts), marked.length > 0 && note("The application's frames are highlighted."));
}
