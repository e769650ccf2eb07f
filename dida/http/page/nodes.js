// Every node: what it says of itself, the end of its output, and what an administrator can do with it.
import { action, button, confirmed, roleHint } from "./actions.js";
import { tell } from "./api.js";
import { h, render } from "./dom.js";
import { plural, time } from "./format.js";
import { polled } from "./poll.js";
import { staleNote, watch } from "./stream.js";
import { withoutColours } from "./text.js";
import { block, code, nodeName, nodeState, note, section, table } from "./ui.js";

const SHORT = { storage: ["view", "records", "reads", "writes", "updateifs"], worker: ["active", "executed", "failed"], scheduler: ["runs", "going_on", "done", "failed"] };
const counters = (node) => (SHORT[node.role] ?? []).filter((name) => name in node).map((name) => `${name.replace("going_on", "in progress")} ${node[name]}`).join(", ");
const summary = (node) => node.role === "worker" && node.queues ? `${counters(node)}, reserved for ${node.queues.join(", ")}` : counters(node);

const addressOf = (node) => node.url.replace("http://", "");
const answers = (node) => node.state === "ready" || (node.state === "starting" && "pid" in node);

const ifLast = (node, known) => (known.some((each) => each.id !== node.id && each.role === node.role && each.state === "ready" && !each.draining) ? "" : ` No other ${node.role} node is ready to take over.`);
const objectIn = (reply) => JSON.parse(reply.slice(reply.indexOf("{")));

async function drain(node, known) {
  const restart = node.ephemeral ? "" : ` To start it again, run dida restart ${node.id}.`;
  const consequence = `It takes no new steps, finishes the ${plural(node.active ?? 0, "step")} that it has, and then stops.${ifLast(node, known)}${restart}`;
  if (!(await confirmed(`Drain ${node.id}?`, consequence, "Drain node"))) return "";
  return (await tell(addressOf(node), "drain")).startsWith("draining") ? `${node.id} is draining.` : `Drained ${node.id}.`;
}

async function crash(node, known) {
  if (!(await confirmed(`Crash ${node.id}?`, `Its process ends at once, without finishing its work.${ifLast(node, known)}`, "Crash node"))) return "";
  await tell(addressOf(node), "crash").catch((caught) => { if (caught.code !== "unavailable") throw caught; });
  return `Crashed ${node.id}.`;
}

/** The end of a node's output, as the PCS that has started it has it. If a PCS that may have it does not reply, this fails. */
async function outputOf(node, known) {
  if (node.ephemeral) return "A dida worker writes to its standard output: see the logs of its container.";
  const pcs = known.filter((each) => each.role === "pcs");
  let failure;
  for (const each of pcs) {
    const reply = await tell(addressOf(each), `output ${JSON.stringify(node.id)} 100`).catch((caught) => { if (caught.code !== "no-such-node") failure = caught; });
    if (reply) return objectIn(reply).lines.map(withoutColours).join("\n") || "It has printed nothing.";
  }
  if (failure) throw failure;
  return pcs.length ? "No PCS has started this node." : "Only a PCS knows the output of nodes, and there is none.";
}

/** What each PCS that is ready knows of its processes, by their nodes' ids. */
async function processesOf(known) {
  const replies = await Promise.all(known.filter((each) => each.role === "pcs" && each.state === "ready").map((each) => tell(addressOf(each), "nodes")));
  return new Map(replies.flatMap((reply) => objectIn(reply).nodes).map((entry) => [entry.id, entry]));
}

/** What a node is doing, or why it is not ready. `process` is its entry in a PCS, if it has one. */
function condition(node, process) {
  if (node.problem?.endsWith("no reply in time")) {
    if (!process || process.state === "ended") return "It does not answer. Check its process and its machine.";
    return [`Its process ${process.pid} exists, but does not answer. It may be paused or stuck: resume it, or run `, code(`dida restart ${node.id}`), "."];
  }
  const wasRestarted = process?.last_failure && process.pid === node.pid && node.uptime >= 0;
  return node.problem || [summary(node), wasRestarted && note(`restarted at ${time(node.time - node.uptime)}, after ${process.last_failure}`)];
}

export default function nodes(main, { signal }) {
  const [list, details, output] = [h("div"), h("section"), h("div")];
  let known = [];
  let processes = new Map();
  let chosen = null;
  let looking = new AbortController();

  watch((kind, data) => {
    if (kind !== "nodes") return;
    known = data.nodes;
    draw();
  }, signal);
  const processView = async () => {
    processes = await processesOf(known);
    draw();
  };
  main.append(staleNote(signal), list, polled(signal, 2000, processView), roleHint("admin", "Draining or crashing a node") || "", details, output);

  function draw() {
    render(list, table(["node", "role", "address", "state", "details:text", "actions:actions single"], known.map((node) => [
      [...nodeName(node), node.ephemeral && note(node.hostname)], node.role, code(addressOf(node)), nodeState(node), condition(node, processes.get(node.id)),
      button("Look", () => look(node), { "aria-label": `Look at ${node.id}` })]), "No node is known."));
    if (chosen) drawDetails();
  }

  function drawDetails() {
    const node = known.find((each) => each.role === chosen.role && each.id === chosen.id);
    if (!node) return render(details, h("h2", {}, chosen.id), h("p", {}, "It has left the system."));
    const members = Object.entries(node).filter(([name]) => !["id", "notes"].includes(name));
    return render(details, h("h2", {}, node.id),
      h("p", { className: "tools", "data-key": node.id },
        node.role === "worker" && action("Drain", "admin", () => drain(node, known), { disabled: !answers(node) || node.draining }),
        node.role !== "http" && action("Crash", "admin", () => crash(node, known), { disabled: !answers(node) })),
      node.notes?.map((text) => h("p", {}, text)),
      table(["member", "value:text"], members.map(([name, value]) => [name, typeof value === "object" ? JSON.stringify(value) : String(value)]), ""));
  }

  function look(node) {
    chosen = node;
    looking.abort();
    looking = new AbortController();
    drawDetails();
    output.replaceChildren(section("End of its output", polled(AbortSignal.any([signal, looking.signal]), 5000, async () => block(await outputOf(node, known)))));
    details.scrollIntoView({ block: "nearest" });
  }
}
