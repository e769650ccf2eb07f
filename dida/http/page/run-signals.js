// Sending signals and requests to a flow.
import { needs, performing, untilAccepted } from "./actions.js";
import { get, path, post } from "./api.js";
import { dialog, h } from "./dom.js";
import { asText } from "./run-live.js";
import { code, runLink } from "./ui.js";

const MAX_REPLY = 1000; // characters that are shown
const MAX_FLOWS = 20; // that are searched for one that waits

async function sendSignal(run, name, value) {
  await post(path`v1/runs/${run.run}/signals/${name}`, { value });
  return `Sent signal ${name}.`;
}

async function sendRequest(run, name, value) {
  const { reply } = await post(path`v1/runs/${run.run}/requests/${name}?wait=10`, { value }).catch((caught) => {
    throw caught.status === 504 ? new Error(`The flow has not replied to ${name} yet. Send the same request again to keep waiting; it is delivered only once.`) : caught;
  });
  const text = asText(reply);
  return `Reply to ${name}: ${text.slice(0, MAX_REPLY)}${text.length > MAX_REPLY ? "…" : ""}`;
}

/** The id of the nearest flow, from `root` downwards, that waits for a name. */
async function flowWaitingFor(root, name) {
  const flows = [root];
  for (let at = 0; at < Math.min(flows.length, MAX_FLOWS); at += 1) {
    const levels = await Promise.all(["waiting", "running"].map((phase) => get(path`v1/runs/${flows[at]}/children?phase=${phase}`)));
    const children = levels.flatMap((level) => level.children);
    if (children.some((item) => item.kind === "signal" && item.name === name)) return flows[at];
    flows.push(...children.filter((item) => item.flow).map((item) => item.run));
  }
  return null;
}

/** Ask before a flow gets what only one of its children waits for. */
async function isMeantFor(run, what, name) {
  const waiting = await flowWaitingFor(run.run, name);
  return !waiting || waiting === run.run || dialog(`A child flow waits for this ${what}`, "Send it here anyway",
    h("p", {}, `A ${what} reaches only the flow that it is sent to. To answer `, code(name), ", open ", runLink(waiting), "."));
}

const askFor = (what, send) => (run) => {
  const [name, value] = [h("input", { required: true }), h("textarea", { rows: 3 })];
  const fields = [h("p", {}, `The flow keeps a ${what} until it waits for that name.`), h("label", {}, "Name", name), h("label", {}, "Value (JSON or text)", value)];
  return untilAccepted(`Send a ${what}`, "Send", fields, async () => (await isMeantFor(run, what, name.value)) && send(run, name.value, value.value));
};
export const askForSignal = askFor("signal", sendSignal);
export const askForRequest = askFor("request", sendRequest);

/** A form for each signal or request that a flow is waiting for. */
export function signalForms(run) {
  return (run.signals ?? []).map(({ name, type, request }) => {
    const properties = { name: "value", ...needs("runner") };
    const input = type === "bool" ? h("select", properties, h("option", {}, "true"), h("option", {}, "false"))
      : h("input", { ...properties, size: 36, autocomplete: "off", placeholder: type === "str" ? "text" : "JSON" });
    const send = async (form) => {
      const outcome = await (request ? sendRequest : sendSignal)(run, name, form.elements.value.value);
      form.reset(); // the next wait for this name gets the same form, where a stray Enter must send nothing
      if (form.contains(document.activeElement)) document.activeElement.blur();
      return outcome;
    };
    return h("form", { "data-key": name, onsubmit: performing(send) },
      h("label", {}, h("span", {}, "Value of ", code(name), type && ` (${type})`), input), h("button", { className: "primary", ...needs("runner") }, request ? "Send request" : "Send signal"));
  });
}
