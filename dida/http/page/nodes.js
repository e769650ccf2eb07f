// Every node: what it says of itself, the end of its output, and what an administrator can do with it.
import { action, button, confirmed } from "./actions.js";
import { tell } from "./api.js";
import { h, render } from "./dom.js";
import { plural } from "./format.js";
import { polled } from "./poll.js";
import { staleNote, watch } from "./stream.js";
import { withoutColours } from "./text.js";
import { block, code, nodeName, nodeState, note, section, table } from "./ui.js";

const SHORT = { storage: ["view", "records", "reads", "writes", "updateifs"], worker: ["active", "executed", "failed"], scheduler: ["runs", "going_on", "done", "failed"] };
const counters = (node) => (SHORT[node.role] ?? []).filter((name) => name in node).map((name) => `${name.replace("going_on", "in progress")} ${node[name]}`).join(", ");
const summary = (node) => node.role === "worker" && node.queues ? `${counters(node)}, reserved for ${node.queues.join(", ")}` : counters(node);

const addressOf = (node) => node.url.replace("http://", "");
const answers = (node) => node.state === "ready" || (node.state === "starting" && "pid" in node);

async function drain(node) {
  if (!(await confirmed(`Drain ${node.id}?`, `It takes no new steps, finishes the ${plural(node.active ?? 0, "step")} that it has, and then stops.`, "Drain node"))) return "";
  return (await tell(addressOf(node), "drain")).startsWith("draining") ? `${node.id} is draining.` : `Drained ${node.id}.`;
}

async function crash(node, known) {
  const isOnly = !known.some((each) => each.id !== node.id && each.role === node.role && each.state === "ready");
  const consequence = `Its process ends at once, without finishing its work.${isOnly ? ` No other ${node.role} node is ready to take over.` : ""}`;
  if (!(await confirmed(`Crash ${node.id}?`, consequence, "Crash node"))) return "";
  await tell(addressOf(node), "crash").catch((caught) => { if (caught.code !== "unavailable") throw caught; });
  return `Crashed ${node.id}.`;
}

/** The end of a node's output, as the PCS that has started it has it. */
async function outputOf(node, known) {
  if (node.ephemeral) return "A dida worker writes to its standard output: see the logs of its container.";
  const pcs = known.filter((each) => each.role === "pcs");
  for (const each of pcs) {
    const reply = await tell(addressOf(each), `output ${JSON.stringify(node.id)} 100`).catch(() => null);
    if (reply !== null) return JSON.parse(reply.slice(reply.indexOf("{"))).lines.map(withoutColours).join("\n") || "It has printed nothing.";
  }
  return pcs.length ? "No PCS has started this node." : "Only a PCS knows the output of nodes, and there is none.";
}

export default function nodes(main, { signal }) {
  const [list, details, output] = [h("div"), h("section"), h("div")];
  main.append(staleNote(signal), list, details, output);
  let known = [];
  let chosen = null;
  let looking = new AbortController();

  watch((kind, data) => {
    if (kind !== "nodes") return;
    known = data.nodes;
    render(list, table(["node", "role", "address", "state", "details:text", "actions:actions single"], known.map((node) => [
      [...nodeName(node), node.ephemeral && note(node.hostname)], node.role, code(addressOf(node)), nodeState(node), node.problem || summary(node),
      button("Look", () => look(node), { "aria-label": `Look at ${node.id}` })]), "No node is known."));
    if (chosen) drawDetails();
  }, signal);

  function drawDetails() {
    const node = known.find((each) => each.role === chosen.role && each.id === chosen.id);
    if (!node) return render(details, h("h2", {}, chosen.id), h("p", {}, "It has left the system."));
    const members = Object.entries(node).filter(([name]) => !["id", "notes"].includes(name));
    return render(details, h("h2", {}, node.id),
      h("p", { className: "tools", "data-key": node.id },
        node.role === "worker" && action("Drain", "admin", () => drain(node), { disabled: !answers(node) || node.draining }),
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
