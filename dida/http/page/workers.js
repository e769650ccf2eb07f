// Each worker's used and free slots, and its memory.
import { get } from "./api.js";
import { count, shortId } from "./format.js";
import { polled } from "./poll.js";
import { workerNamed } from "./stream.js";
import { nodeState, section, table } from "./ui.js";

const slots = (counts) => (counts ? `${counts.used} used, ${counts.free} free` : "–");
const row = (worker) => [shortId(worker.id), nodeState(workerNamed(worker.id) ?? { state: worker.reachable || worker.leaving ? "ready" : "silent", draining: worker.leaving }), worker.active,
  slots(worker.processes), slots(worker.threads), worker.memory ? `${count(Math.round(worker.memory / 2 ** 20))} MiB` : "–"];

export default function workers(signal) {
  const columns = ["worker", "state", "active steps:number", "pool processes:number", "threads:number", "memory:number"];
  return section("Workers", polled(signal, 3000, async () => {
    const found = (await get("v1/workers", signal)).workers;
    if (!found.some((worker) => worker.queues)) return table(columns, found.map(row), "None is known.");
    return table([...columns, "queues:text"], found.map((worker) => [...row(worker), worker.queues?.join(", ") ?? "all"]));
  }));
}
