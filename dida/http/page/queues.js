// Queues: their scheduled, due and running runs, and their limits.
import { action, confirmed, roleHint } from "./actions.js";
import { get, path, set } from "./api.js";
import { count, plural, time, took } from "./format.js";
import { pauseButton } from "./pause.js";
import { polled } from "./poll.js";
import { note, runLink, runsLink, state, table } from "./ui.js";

export default function queues(main, { signal }) {
  main.append(polled(signal, 1000, async () => [
    table(["queue:text", "state", "scheduled:number", "due:number", "running:number", "late by:number", "limits", "actions:actions"], (await get("v1/queues", signal)).queues.map(row)),
    roleHint("admin", "Changing a queue"),
  ]));
}

/** A rate as the command prints it: in the shortest unit that makes it a whole number. */
function pace(perSecond) {
  const rates = Object.entries({ s: 1, m: 60, h: 3600, d: 86400 }).map(([unit, size]) => [Number((perSecond * size).toFixed(9)), unit]);
  const [number, unit] = rates.find(([each]) => Number.isInteger(each)) ?? rates[0];
  return `${Number(number.toPrecision(6))}/${unit}`;
}

function row(queue) {
  const { name, concurrency, rate, per_key: perKey, per_key_rate: perKeyRate } = queue;
  const limits = [concurrency && `concurrency ${count(concurrency)}`, rate && pace(rate), perKey && `${perKey} per key`,
    perKeyRate && `${pace(perKeyRate)} per key`, queue.fair && "fair", queue.on && `on ${queue.on}`];
  return [runsLink({ queue: name }, name), [state(queue.paused ? "paused" : queue.held_by ? "held" : queue.undeclared ? "waiting" : "active"),
    queue.held_by && note("held by ", runLink(queue.held_by), ` until ${time(queue.held_until)}`)],
    count(queue.scheduled), count(queue.due), count(queue.executing),
    took(1000 * queue.late || null), limits.filter(Boolean).join(", ") || "none",
    [pauseButton("queue", queue), queue.held_by && !queue.paused && action("Lift hold", "admin", () => lift(name), { "aria-label": `Lift hold: ${name}` }),
      action("Purge", "admin", () => purge(queue), { "aria-label": `Purge ${name}`, disabled: !queue.queued })]];
}

async function lift(name) {
  await set(path`v1/queues/${name}/resume`);
  return `Resumed queue ${name}.`;
}

async function purge({ name, queued }) {
  if (!(await confirmed(`Purge ${name}?`, `This cancels all runs that have not started, currently ${count(queued)}.`, "Purge"))) return "";
  let total = 0;
  for (let reply = { more: true }; reply.more; total += reply.purged) reply = await set(path`v1/queues/${name}/purge`);
  return `Cancelled ${plural(total, "run")}.`;
}
