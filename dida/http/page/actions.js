// Buttons that change something. They reflect the user's role; the gateway enforces it.
import { get, signIn, signOut } from "./api.js";
import { dialog, h, render } from "./dom.js";
import { refresh } from "./poll.js";
import { problem } from "./ui.js";

let permissions = null; // while unknown, the gateway's refusal has to do

/** Load the user's role, and show it in the header. */
export async function identify() {
  const place = document.getElementById("user");
  try {
    const me = await get("v1/me");
    permissions = me.permissions;
    render(place, me.name, !may("runner") && " (read-only)", me.name && button("Sign out", signOut));
  } catch {
    // the page reports the problem
  }
}

addEventListener("signedout", () => render(document.getElementById("user"), "Signed out", button("Sign in", () => signIn("This system requires a token."))));

export const may = (role) => permissions?.includes(role) ?? true;
export const needs = (role) => (may(role) ? {} : { disabled: true, title: `Requires the ${role} role` });
export const roleHint = (role, what) => !may(role) && h("p", { className: "quiet small" }, `${what} requires the ${role} role.`);
export const button = (text, onclick, properties) => h("button", { type: "button", onclick, ...properties }, text);
export const confirmed = (title, consequence, verb) => dialog(title, verb, h("p", {}, consequence));

let dismissal;
/** Announce an outcome. Errors stay until they are dismissed. */
export function notify(text, bad = false) {
  clearTimeout(dismissal);
  render(document.getElementById("notice"), text && h("div", { className: bad ? "message" : "message good" }, h("span", {}, text), button("Dismiss", () => notify(""))));
  if (text && !bad) dismissal = setTimeout(notify, 8000, "");
}

const DOUBLE_PRESS = 800; // milliseconds within which a key's second press belongs to the same gesture, as with clicks
let press = {}; // the latest one, until the user types or points
let lastActor = null;
addEventListener("keydown", ({ key, repeat, timeStamp }) => {
  press = { key, timeStamp, isSecond: repeat || (key === press.key && timeStamp < press.timeStamp + DOUBLE_PRESS) };
}, { capture: true });
for (const kind of ["pointerdown", "input"]) addEventListener(kind, () => { press = {}; }, { capture: true });

/** Return an event handler that runs `work` once per gesture, and announces the text or error that results. */
export const performing = (work) => async (event) => {
  event.preventDefault();
  const target = event.currentTarget;
  if (target.hasAttribute("aria-busy") || event.detail > 1 || (press.isSecond && target === lastActor)) return;
  lastActor = target;
  target.setAttribute("aria-busy", "true");
  try {
    notify(await work(target));
  } catch (caught) {
    notify(caught.message, true);
  }
  target.removeAttribute("aria-busy");
  refresh();
};

/** Show a form until `attempt` accepts what it holds, and return the result. A refusal shows in the form. Closing gives "". */
export async function untilAccepted(title, verb, fields, attempt) {
  for (let refusal; await dialog(title, verb, fields, refusal && problem(refusal)); ) {
    try {
      return await attempt();
    } catch (caught) {
      if (caught.status !== 400) throw caught;
      refusal = caught;
    }
  }
  return "";
}

export const action = (text, role, work, properties) => button(text, performing(work), { "data-key": text, ...properties, ...needs(role) });
