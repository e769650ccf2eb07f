// The nodes of the stream as pages show them.

const ROLES = ["storage", "worker", "scheduler", "pcs", "http"];
const GRACEFUL = ["exit status 0", "signal SIGTERM", "signal SIGINT"]; // as in machine/pcs/node_process.py
const byId = new Intl.Collator("en", { numeric: true }).compare;

/** Sort the nodes, so that a restart moves no row, and tell those that have shut down from those that have died. */
export function shownNodes(nodes) {
  const shutDown = new Set(nodes.flatMap((node) => (node.role === "pcs" && node.failed) || []).filter((entry) => GRACEFUL.includes(entry.ended)).map((entry) => entry.id));
  const shown = (node) => (node.state === "dead" && shutDown.has(node.id)
    ? { ...node, state: node.role === "worker" ? "drained" : "stopped", problem: `It stays down until dida restart ${node.id}.` } : node);
  return nodes.map(shown).sort((a, b) => ROLES.indexOf(a.role) - ROLES.indexOf(b.role) || byId(a.id, b.id));
}

/** The reasons for a verdict, in which a node that has shut down is not called dead. `nodes` are those of `shownNodes`. */
export const shownReasons = (reasons, nodes) => reasons.map((reason) => {
  const node = nodes.find((each) => ["drained", "stopped"].includes(each.state) && reason.startsWith(`${each.id} is dead`));
  return node ? `${node.id} is ${node.state}, until dida restart ${node.id}` : reason;
});
