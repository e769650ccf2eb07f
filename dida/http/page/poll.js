// Keeps a part of a page up to date by polling.
import { h, render } from "./dom.js";
import { problem } from "./ui.js";

const changes = new EventTarget();

/** Make everything on the page load again now. */
export const refresh = () => changes.dispatchEvent(new Event("change"));

/**
 * Return an element that shows what `view()` resolves to, renewed every `interval` ms until `signal` aborts.
 * Hidden tabs do not poll, and slow answers lengthen the pause. After an error the last data stays, marked as stale.
 * If its subject does not exist, the data goes and the polling ends.
 * With `steady`, nothing changes while the pointer is over one of its links, unless it has rested since a `refresh`.
 */
export function polled(signal, interval, view, { steady = false } = {}) {
  const [error, content] = [h("div"), h("div", {}, h("p", { className: "quiet" }, "Loading…"))];
  let timer;
  let latest = 0;
  let loaded = false;
  let isPointing = true;

  async function load() {
    clearTimeout(timer);
    if (signal.aborted || (document.hidden && loaded)) return;
    const [turn, began] = [++latest, performance.now()];
    const [shown, caught] = await view().then((found) => [found], (failure) => [null, failure]);
    if (turn !== latest) return;
    if (caught?.status === 404) {
      render(error, problem(caught));
      render(content);
      return;
    }
    render(error, caught && problem({ message: loaded ? `Not up to date: ${caught.message}` : caught.message }));
    if (caught ? !loaded : !(steady && isPointing && content.querySelector("a:hover"))) render(content, shown);
    loaded ||= !caught;
    timer = setTimeout(load, Math.max(interval, Math.min(5000, 4 * (performance.now() - began))));
  }

  content.onpointermove = (event) => { isPointing ||= Boolean(event.movementX || event.movementY); };
  changes.addEventListener("change", () => { isPointing = false; load(); }, { signal });
  document.addEventListener("visibilitychange", load, { signal });
  load();
  return h("div", {}, error, content);
}
