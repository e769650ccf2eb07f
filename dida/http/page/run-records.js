// The records that a run has read and written, with their values before and after.
import { h } from "./dom.js";
import { versionsOf, writersOf } from "./records.js";
import { keyLink, runLink, section, table, value } from "./ui.js";

const MAX_KEYS = 50;

/** Load the versions and writers of a run's records. Returns a function that draws them. */
export default async function runRecords(run, signal) {
  const touches = (run.steps ?? []).flatMap((step, at) => (step.records ?? []).map((touch) => [touch, at]));
  const [values, writers] = [new Map(), new Map()];
  await Promise.all([...new Set(touches.map(([touch]) => touch.key))].slice(0, MAX_KEYS).map(async (key) => {
    values.set(key, await versionsOf(key, signal).catch((caught) => (caught.code === "no-such-record" ? [] : Promise.reject(caught))));
    if (run.state !== "going on") writers.set(key, await writersOf(key, signal));
  }));
  for (const [key, version, text] of run.values ?? []) {
    const kept = values.get(key) ?? [];
    if (!kept.some((each) => each.version === version)) values.set(key, [...kept, { version, value: text }].sort((a, b) => parseInt(b.version) - parseInt(a.version)));
  }
  return () => touches.length > 0 && section("Records", table(["step", "record:text", "how", "version", "before:text", "value:text", "written by"],
    touches.map(([touch, at]) => [...touched(touch, at, values.get(touch.key) ?? []), author(writers.get(touch.key)?.get(touch.version), run)])));
}

const author = (writer, run) => (!writer ? "" : writer.run === run.run ? h("span", { className: "quiet" }, "this run") : runLink(writer.run));

function touched(touch, at, versions) {
  const place = versions.findIndex((each) => each.version === touch.version);
  const shown = (text, absent) => (typeof text === "string" ? value(text) : absent && h("span", { className: "quiet" }, absent));
  const changed = !["read", "refused", "stale"].includes(touch.how);
  return [String(at), keyLink(touch.key), touch.how, h("span", { className: "code" }, touch.version), changed && place >= 0 && shown(versions[place + 1]?.value),
    shown(versions[place]?.value, place < 0 ? "not kept any more" : "deleted")];
}
