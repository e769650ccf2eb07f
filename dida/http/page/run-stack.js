// Where a running task is. Its worker is only asked when the button is pressed.
import { button, performing } from "./actions.js";
import { get, now, path } from "./api.js";
import { h, render } from "./dom.js";
import { time } from "./format.js";
import { block, note, section } from "./ui.js";

export function stackView(name, signal) {
  const element = h("div");
  let [isRunning, shown] = [false, null];

  const ask = performing(async () => {
    shown = { ...(await get(path`v1/runs/${name}/stack`, signal)), at: now() };
    draw();
  });

  function entry({ operator, worker, stack, problem }) {
    return [note(`${operator} on ${worker}, at ${time(shown.at)}: ${problem || "most recent call last"}`), stack ? block(stack) : null];
  }

  function draw() {
    render(element, isRunning && section("Stack", h("p", {}, button("Show stack", ask)), shown?.stacks.map(entry), shown?.note ? note(`No stack: ${shown.note}.`) : null));
  }

  function update(run) {
    if (isRunning === (run.phase === "running" && !run.flow)) return;
    [isRunning, shown] = [!isRunning, null];
    draw();
  }

  return { element, update };
}
