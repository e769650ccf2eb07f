// A failed run's traceback, and the removal of its copies from the run's output.
import { h } from "./dom.js";
import { block, note, section } from "./ui.js";

const FRAME = /^[ |]*File "/;
const HEADER = /^[ |+]*(Exception Group )?Traceback \(most recent call last\):$/;
const CARETS = /^[ |]+[~^]+$/; // they point at nothing once lines wrap, so narrow windows hide them
const OMITTED = "(The traceback is shown above.)";
const indentOf = (line) => line.match(/^[ |]*/)[0].length;

/** The index after the frame that begins at `start`. Its source lines are indented further. */
function endOfFrame(lines, start) {
  let end = start + 1;
  while (end < lines.length && indentOf(lines[end]) > indentOf(lines[start])) end += 1;
  return end;
}

export function tracebackView({ traceback, application_frames: marked = [] }) {
  if (!traceback) return null;
  const lines = traceback.split("\n");
  const parts = [];
  for (let at = 0; at < lines.length; ) {
    const end = marked.includes(at) ? endOfFrame(lines, at) : at + 1;
    const text = lines.slice(at, end).map((line) => (CARETS.test(line) ? h("span", { className: "carets" }, `${line}\n`) : `${line}\n`));
    parts.push(marked.includes(at) ? h("mark", {}, text) : text);
    at = end;
  }
  return section("Traceback", block(parts), marked.length > 0 && note("The application's frames are highlighted."));
}

/**
 * Replace each copy of `traceback` among rows of `text` with a note. Celery and Django log one, sometimes with more
 * outer frames, so a copy is recognized by its innermost frame and its exception.
 */
export function withoutTraceback(rows, traceback = "") {
  const original = traceback.split("\n");
  const innermost = original.findLastIndex((line) => FRAME.test(line));
  if (innermost < 0) return rows;
  const required = [original[innermost], original[endOfFrame(original, innermost)]];
  const known = new Set(original);
  const lines = rows.map((row) => row.text);
  const kept = [];
  for (let at = 0; at < rows.length; ) {
    let end = at;
    if (HEADER.test(lines[at]) || FRAME.test(lines[at])) {
      while (FRAME.test(lines[end]) || known.has(lines[end])) end = FRAME.test(lines[end]) ? endOfFrame(lines, end) : end + 1;
    }
    end = Math.max(end, at + 1);
    if (required.every((line) => lines.slice(at, end).includes(line))) kept.push({ ...rows[at], text: OMITTED });
    else kept.push(...rows.slice(at, end));
    at = end;
  }
  return kept;
}
