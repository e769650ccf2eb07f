// Buttons that change something. They reflect the user's role; the gateway enforces it.
import { get, signIn, signOut } from "./api.js";
import { dialog, h, render } from "./dom.js";
import { refresh } from "./poll.js";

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

/** Return an event handler that runs `work`, ignores double clicks, and announces the text or error that results. */
export const performing = (work) => async (event) => {
  event.preventDefault();
  const target = event.currentTarget;
  if (target.hasAttribute("aria-busy") || event.detail > 1) return;
  target.setAttribute("aria-busy", "true");
  try {
    notify(await work(target));
  } catch (caught) {
    notify(caught.message, true);
  }
  target.removeAttribute("aria-busy");
  refresh();
};

export const action = (text, role, work, properties) => button(text, performing(work), { "data-key": text, ...properties, ...needs(role) });
