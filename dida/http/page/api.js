// Requests to the gateway, and the token that goes with them.
import { dialog, h } from "./dom.js";

/** The path under which the dashboard is served, with a trailing slash. A proxy may choose any. */
export const ROOT = new URL("..", import.meta.url).pathname;
const TOKEN = `token ${ROOT}`;
const TIMEOUT = 30000;

/** A template tag that percent-encodes each value. */
export const path = (texts, ...values) => String.raw(texts, ...values.map(encodeURIComponent));

/** Return a query string without the empty parameters. */
export function search(parameters) {
  const text = String(new URLSearchParams(Object.entries(parameters).flatMap(([name, given]) => [given].flat().map((value) => [name, value])).filter(([, value]) => value)));
  return text && `?${text}`;
}

/** An error's text for a person, in place of the advice to a program. */
function sentence(status, { code, detail, id }) {
  if (status === 401) return "Sign in to see this.";
  if (code === "no-such-record") return "There is no such record. It may have been deleted.";
  if (code === "no-such-run") return detail.replace(/^no-such-run: (\S+)$/, "There is no run $1. Check its id: it may also have been deleted, or have expired.").replace(/^no-such-run: /, "Run ");
  if (id && detail.endsWith(`Idempotency-Key: ${id}`)) return "The system did not confirm this. It may still take effect, so look again before you repeat it.";
  return detail;
}

/** An error response, with its `status` and `code`. */
export class Refusal extends Error {
  constructor(status, members) {
    super(sentence(status, members) ?? `the gateway replied ${status}`);
    this.status = status;
    this.code = members.code;
  }
}

let skew = 0;
/** The gateway's time in seconds, in case the browser's clock is wrong. */
export const now = () => (Date.now() + skew) / 1000;

let prompt = null;
export async function request(url, options = {}) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const response = await fetch(ROOT + url, { ...options, headers, cache: "no-store" }).catch(() => {
    throw new Error(`The gateway did not answer.${options.method ? " The request may still have taken effect." : ""}`);
  });
  const ahead = Date.parse(response.headers.get("Date")) + 500 - Date.now();
  skew = Math.abs(ahead) > 3000 ? ahead : 0; // the header has whole seconds only
  if (response.ok) return response;
  if (response.status === 401) {
    dispatchEvent(new Event("signedout"));
    await (prompt ??= signIn(token ? "That token was not accepted." : "This system requires a token."));
  }
  throw new Refusal(response.status, await response.json().catch(() => ({})));
}

export async function get(url, signal) {
  const headers = { Prefer: "return=minimal, traceback=once" }; // no page shows a large output, or the logged copies of a traceback
  return (await request(url, { headers, signal: AbortSignal.any([AbortSignal.timeout(TIMEOUT), signal].filter(Boolean)) })).json();
}

/** Parse JSON. Integers that are too long for JavaScript keep their digits when they are written as JSON again. */
export const exactly = (text) => JSON.parse(text, (key, found, context) => (typeof found === "number" && Math.abs(found) > Number.MAX_SAFE_INTEGER && context ? JSON.rawJSON(context.source) : found));

const KEY_PREFIX = "dashboard-";
/** Whether an idempotency key is one that this dashboard has made up. A gateway may have put the caller's name in front. */
export const isOwnKey = (key) => new RegExp(`${KEY_PREFIX}\\d+(-\\d+){3}$`).test(key);

let unanswered = null;
addEventListener("popstate", () => { unanswered = null; });

/**
 * POST JSON. Repeating a request whose outcome is unknown reuses its idempotency key, so it takes effect once.
 * `seen` is what the page shows of the request's subject. If that has changed, the same request is a new action.
 */
export async function post(url, members = {}, seen = "") {
  const body = JSON.stringify(members);
  const action = `${url} ${body} ${seen}`;
  const key = unanswered?.action === action ? unanswered.key : KEY_PREFIX + crypto.getRandomValues(new Uint32Array(4)).join("-");
  const headers = { "Content-Type": "application/json", "Idempotency-Key": key };
  unanswered = null;
  try {
    return exactly(await (await request(url, { method: "POST", headers, body, signal: AbortSignal.timeout(TIMEOUT) })).text());
  } catch (caught) {
    if (!(caught.status < 500) || caught.status === 409) unanswered = { action, key };
    throw caught;
  }
}

/** POST a request for a state, such as paused. It does no harm twice, whereas a replayed reply could be untrue. */
export function set(url, members) {
  unanswered = null;
  return post(url, members);
}

/** Send a protocol line to a node, and return its reply without the `ok`. */
export async function tell(node, line) {
  const { line: reply } = await set("v1/lines", { node, line });
  if (reply.startsWith("error ")) throw new Refusal(400, { detail: reply.slice(6), code: reply.split(/[ :]/)[1] });
  return reply.replace(/^(ok|no) ?/, "");
}

/** Yield the pages of a run listing, until there were `most` runs. */
export async function* listRuns(filter, most, signal) {
  for (let cursor = "", left = most; cursor !== undefined && left > 0; ) {
    const page = await get(`v1/runs${search({ ...filter, limit: Math.min(left, 1000), cursor })}`, signal);
    yield page;
    [cursor, left] = [page.cursor, left - page.runs.length];
  }
}

/** Ask for a token, and reload the page with it. */
export async function signIn(why) {
  const input = h("input", { type: "password", autocomplete: "off", required: true, pattern: "[ -~]+" });
  if (!(await dialog("Sign in", "Sign in", h("p", {}, why, " Create one with ", h("code", {}, "dida token new"), "."), h("label", {}, "Token", input)))) return;
  sessionStorage.setItem(TOKEN, input.value.trim());
  location.reload();
}

export function signOut() {
  sessionStorage.removeItem(TOKEN);
  location.reload();
}
