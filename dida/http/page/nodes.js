// Every node: what it says of itself, the end of its output, and what an administrator can do with it.
import { fill, h, problem, state, table, tell, watch } from "./ui.js";

const SHORT = { storage: ["view", "records", "reads", "writes", "updateifs"], worker: ["active", "executed", "failed"], scheduler: ["runs", "going_on", "done", "failed"] };

export default function nodes(main) {
  const list = h("div");
  const details = h("section", { "aria-live": "polite" });
  main.append(list, details);
  let known = [];

  const stop = watch((kind, data) => {
    if (kind !== "nodes") return;
    known = data.nodes;
    fill(list, known.map((node) => [node.id, node.role, node.url]), (rows) =>
      table([{ name: "node" }, { name: "role" }, { name: "address" }, { name: "state" }, { name: "counters", className: "text wide" }, { name: "more" }],
        rows.map(([id, role, url], at) => [id, role, h("span", { className: "code" }, url.replace("http://", "")), "", "",
          h("button", { type: "button", "aria-label": `Look at ${id}`, onclick: () => look(known[at]) }, "Look")]), "No node is known."));
    list.querySelectorAll("tbody tr").forEach(({ cells }, at) => { // in place: a button keeps the focus
      const node = known[at];
      fill(cells[3], node.state, state);
      fill(cells[4], (SHORT[node.role] ?? []).filter((name) => node[name] !== undefined).map((name) => `${name.replace("_", " ")} ${node[name]}`).join(", "), String);
    });
  });

  async function look(node) {
    const output = h("pre", { tabIndex: 0 }, "…");
    const said = h("p", { role: "status" });
    const act = (text, line) => {
      const button = h("button", { type: "button", onclick: async () => {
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
      ...(node.notes ?? []).map((note) => h("p", {}, note)),
      table([{ name: "member" }, { name: "value", className: "text" }], members.map(([name, value]) => [name, typeof value === "object" ? JSON.stringify(value) : String(value)]), ""),
      h("h2", {}, "End of its output"), h("div", { className: "sheet" }, output));
    const pcs = known.filter((each) => each.role === "pcs");
    for (const each of pcs) {
      const reply = await tell(each.url.replace("http://", ""), `output ${JSON.stringify(node.id)} 100`).catch(() => null);
      if (reply !== null) { output.textContent = JSON.parse(reply.slice(reply.indexOf("{"))).lines.join("\n") || "It has printed nothing."; return; }
    }
    output.textContent = pcs.length ? "No PCS has started this node." : "Only a PCS knows the output of nodes, and there is none.";
  }
  return stop;
}
