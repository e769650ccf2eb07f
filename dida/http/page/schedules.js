// Schedules: when each runs next, and how its last run went.
import { action, button, confirmed, roleHint, untilAccepted } from "./actions.js";
import { Refusal, get, path, post, search } from "./api.js";
import { callOf } from "./calls.js";
import { h } from "./dom.js";
import { count, localZone, plural, relative, time, took } from "./format.js";
import { pauseButton } from "./pause.js";
import { polled, refresh } from "./poll.js";
import { code, note, remember, runLink, runsLink, state, table } from "./ui.js";

const PAGE_SIZE = 100;

export default function schedules(main, { query, signal }) {
  let after = query.get("after") ?? "";
  const prefix = h("input", { type: "search", value: query.get("prefix"), oninput: () => turnTo("") });
  function turnTo(name) {
    after = name;
    remember({ prefix: prefix.value, after });
    refresh();
  }
  main.append(h("div", { className: "tools" }, h("label", {}, "Begins with", prefix)), polled(signal, 1000, async () => {
    const page = await get(`v1/schedules${search({ prefix: prefix.value, cursor: after, limit: PAGE_SIZE })}`, signal);
    const none = prefix.value || after ? "No schedule matches." : ["No schedules yet. Create one with ", code("dida schedule set"), "."];
    return [
      table(["schedule:text", "state", "when", "next run", "last run", "skipped:number", "actions:actions"], page.schedules.map(row), none),
      (after || page.cursor) && h("p", {}, button("First page", () => turnTo(""), { disabled: !after }), " ", button("Next page", () => turnTo(page.cursor), { disabled: !page.cursor })),
      h("p", { className: "quiet" }, `The times of runs are in your browser's time zone, ${localZone()}.`),
      roleHint("admin", "Running past times, or changing or running an admin's schedule,"),
    ];
  }));
}

const roleFor = (it) => (it.by_runner ? "runner" : "admin");

function row(it) {
  const next = it.next.map((text) => Date.parse(text) / 1000);
  return [
    [runsLink({ application: it.name }, it.name), note(code(callOf(it))), it.queue_key && note(`queue key: ${it.queue_key}`)],
    it.problem ? [state("failed"), note(it.problem)] : state(it.paused ? "paused" : "active"),
    [it.cron ? [code(it.cron), ` ${it.timezone}`] : `every ${took(1000 * it.every)}`, note(`overlap: ${it.overlap}, catch-up: ${it.catch_up}`)],
    next.length ? [h("span", { title: next.map(time).join("\n") }, time(next[0])), note(relative(next[0]))] : "–",
    lastRun(it), [count(it.skipped), it.last_skipped && note(`last: ${time(Date.parse(it.last_skipped) / 1000)}`)], [runButton(it), pastButton(it), pauseButton("schedule", it, roleFor(it))],
  ];
}

function runButton(it) {
  const { name } = it;
  return action("Run now", roleFor(it), async () => {
    if (!(await confirmed(`Run schedule ${name} now?`, ["This starts ", code(callOf(it)), "."], "Start run"))) return "";
    const { run } = await post(path`v1/schedules/${name}/run`, {}, it.last_run);
    return ["Started run ", runLink(run), ` of schedule ${name}.`];
  }, { "aria-label": `Run now: ${name}` });
}

function pastButton(it) {
  const { name } = it;
  return action("Run past times…", "admin", async () => {
    const since = h("input", { type: "datetime-local", step: 1, required: true, value: it.last_skipped?.slice(0, 19) ?? "" });
    const until = h("input", { type: "datetime-local", step: 1 });
    const fields = [h("p", {}, `Times are in the schedule's zone, ${it.timezone}.`), h("label", {}, "From", since), h("label", {}, "Until (default now)", until)];
    const route = path`v1/schedules/${name}/run`;
    const runs = await untilAccepted(`Run past times of schedule ${name}`, "Check", fields, async () => {
      const plan = await post(route, { since: since.value, until: until.value || null, dry_run: true });
      if (plan.problem) throw new Refusal(400, { detail: plan.problem });
      return plan.runs;
    });
    if (!runs) return "";
    const range = runs.length > 1 ? `from ${runs[0].time} to ${runs.at(-1).time}, one after the other` : `for ${runs[0].time}`;
    if (!(await confirmed(`Start ${plural(runs.length, "run")}?`, ["This starts ", code(callOf(it)), ` ${range}, even for times that have run before.`], "Start runs"))) return "";
    const started = await post(route, { since: runs[0].time, until: runs.at(-1).time });
    return ["Started ", runsLink({ application: name }, plural(started.runs.length, "run")), ` of schedule ${name}.`];
  }, { "aria-label": `Run past times: ${name}` });
}

function lastRun(it) {
  if (!it.last_run) return "never";
  return [
    it.last_kept ?? it.last_phase ? runLink(it.last_run) : "no longer retained",
    it.last_phase && note(state(it.last_phase), ` ${relative(it.last_start)}`),
    it.last_outcome && it.last_outcome_run !== it.last_run && note(["done", "failed", "cancelled"].includes(it.last_phase) && it.last_end > it.last_start ? "last to end: " : "before: ", state(it.last_outcome), ` ${relative(it.last_end)}`),
  ];
}
