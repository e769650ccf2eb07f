// Every node: what it says of itself, the end of its output, and what an administrator can do with it.
import { button, needs } from "./actions.js";
import { tell } from "./api.js";
import { h, render } from "./dom.js";
import { watch } from "./stream.js";
import { withoutColours } from "./text.js";
import { code, nodeName, note, problem, state, table } from "./ui.js";

const SHORT = { storage: ["view", "records", "reads", "writes", "updateifs"], worker: ["active", "executed", "failed"], scheduler: ["runs", "going_on", "done", "failed"] };
const counters = (node) => (SHORT[node.role] ?? []).filter((name) => name in node).map((name) => `${name.replace("going_on", "in progress")} ${node[name]}`).join(", ");
const summary = (node) => node.role === "worker" && node.queues ? `${counters(node)}, reserved for ${node.queues.join(", ")}` : counters(node);

export default function nodes(main, { signal }) {
  const list = h("div");
  const details = h("section", { "aria-live": "polite" });
  main.append(list, details);
  let known = [];

  watch((kind, data) => {
    if (kind !== "nodes") return;
    known = data.nodes;
    render(list, table(["node", "role", "address", "state", "details:text", "actions:actions single"], known.map((node) => [
      [...nodeName(node), node.ephemeral && note(node.hostname)], node.role, code(node.url.replace("http://", "")), state(node.state), node.problem || summary(node),
      button("Look", () => look(node), { "aria-label": `Look at ${node.id}` })]), "No node is known."));
  }, signal);

  async function look(node) {
    const output = h("pre", { tabIndex: 0 }, "…");
    const said = h("p", { role: "status" });
    const act = (text, line) => {
      const button = h("button", { type: "button", ...needs("admin"), onclick: async () => {
        if (button.textContent === text) { button.textContent = `${text}: sure?`; return; }
        button.disabled = true;
        try {
          const reply = await tell(node.url.replace("http://", ""), line);
          said.textContent = reply.startsWith("draining") ? "It finishes its steps, and ends then." : `${text}: done`;
        }
        catch (caught) { said.replaceChildren(line === "crash" && caught.code === "unavailable" ? `${text}: done` : problem(caught)); }
      } }, text);
      return button;
    };
    const members = Object.entries(node).filter(([name]) => !["id", "notes"].includes(name));
    details.replaceChildren(h("h2", {}, node.id), h("p", { className: "tools" }, node.role === "worker" ? act("Drain", "drain") : null, node.role !== "http" ? act("Crash", "crash") : null), said,
      ...(node.notes ?? []).map((text) => h("p", {}, text)),
      table(["member", "value:text"], members.map(([name, value]) => [name, typeof value === "object" ? JSON.stringify(value) : String(value)]), ""),
      h("h2", {}, "End of its output"), h("div", { className: "sheet" }, output));
    details.scrollIntoView({ block: "nearest" });
    if (node.ephemeral) { output.textContent = "A dida worker writes to its standard output: see the logs of its container."; return; }
    const pcs = known.filter((each) => each.role === "pcs");
    for (const each of pcs) {
      const reply = await tell(each.url.replace("http://", ""), `output ${JSON.stringify(node.id)} 100`).catch(() => null);
      if (reply !== null) { render(output, JSON.parse(reply.slice(reply.indexOf("{"))).lines.map(withoutColours).join("\n") || "It has printed nothing."); return; }
    }
    output.textContent = pcs.length ? "No PCS has started this node." : "Only a PCS knows the output of nodes, and there is none.";
  }
}
