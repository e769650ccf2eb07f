// The last minute's steps on a canvas: a lane for each worker, a bar for each step.
import { shortId } from "./format.js";

export const WINDOW = 60;
const HEIGHT = 26;
const PALETTE = ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00", "#d9cb2b"]; // after Okabe and Ito
export const OTHER = "#8a9399";

/** Update a map of operators to colours. No two share one, and an operator keeps its own while it is visible. */
export function assignColours(colours, operators) {
  for (const name of colours.keys()) if (!operators.has(name)) colours.delete(name);
  const free = PALETTE.filter((colour) => ![...colours.values()].includes(colour));
  for (const name of operators) if (free.length && !colours.has(name)) colours.set(name, free.shift());
}

export function paint(canvas, lanes, runs, now, colours) {
  const scale = devicePixelRatio || 1;
  const width = canvas.clientWidth || 600;
  const height = HEIGHT * Math.max(1, lanes.length) + 22;
  const pen = canvas.getContext("2d");
  const [wide, high] = [Math.round(width * scale), Math.round(height * scale)];
  if (canvas.width !== wide || canvas.height !== high) { // each change of its size takes new memory
    [canvas.width, canvas.height] = [wide, high];
    canvas.style.height = `${height}px`;
  }
  pen.setTransform(scale, 0, 0, scale, 0, 0);
  pen.clearRect(0, 0, width, height);
  const style = getComputedStyle(canvas);
  const [quiet, line, bad] = ["--quiet", "--line", "--bad"].map((name) => style.getPropertyValue(name));
  const left = 70;
  const x = (seconds) => left + ((seconds - now + WINDOW) / WINDOW) * (width - left - 8);
  pen.font = "12px system-ui";
  pen.fillStyle = quiet;
  for (let back = 0; back <= WINDOW; back += 15) pen.fillText(back ? `${back} s ago` : "now", Math.min(x(now - back) - 12, width - 28), height - 6);
  lanes.forEach((id, lane) => {
    const y = HEIGHT * lane + 4;
    pen.fillStyle = quiet;
    pen.fillText(shortId(id).slice(0, 9), 10, y + 14);
    pen.fillStyle = line;
    pen.fillRect(left, y + 20, width - left - 8, 1);
  });
  const last = lanes.map(() => ({})); // hundreds of steps a second fall on the same pixels
  for (const run of runs) {
    for (const [worker, start, ms, operator] of run.steps) {
      const end = start + ms / 1000;
      const lane = lanes.indexOf(worker);
      if (lane < 0 || end < now - WINDOW) continue;
      const from = Math.max(left, Math.round(x(start)));
      const size = Math.max(2, Math.round(x(end)) - from);
      if (last[lane].from === from && last[lane].size === size && last[lane].operator === operator) continue;
      last[lane] = { from, size, operator };
      pen.fillStyle = colours.get(operator) ?? OTHER;
      pen.fillRect(from, HEIGHT * lane + 7, size, 13);
    }
    if (run.phase === "failed") {
      const lane = lanes.indexOf(run.at?.[1]);
      const end = x(run.start + run.ms / 1000);
      if (lane < 0 || end < left) continue;
      pen.strokeStyle = bad;
      pen.lineWidth = 2;
      pen.beginPath();
      pen.moveTo(end - 4, HEIGHT * lane + 8); pen.lineTo(end + 4, HEIGHT * lane + 18);
      pen.moveTo(end + 4, HEIGHT * lane + 8); pen.lineTo(end - 4, HEIGHT * lane + 18);
      pen.stroke();
    }
  }
}
