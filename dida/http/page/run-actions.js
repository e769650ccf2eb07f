// Cancelling, retrying, signalling, asking and upgrading runs.
import { action, button, confirmed, needs, notify, roleHint } from "./actions.js";
import { ROOT, path, post } from "./api.js";
import { dialog, h } from "./dom.js";
import { count, plural } from "./format.js";
import { askForRequest, askForSignal } from "./run-signals.js";
import { navigate } from "./ui.js";

const CONCURRENCY = 4;
const MAX_NAMED = 10; // refused runs that a message names

export const canCancel = (run) => run.state === "going on";
/** `in_backoff` would miss the waits that a step has asked for, as with Celery's `self.retry()`. */
const awaitsAttempt = (run) => run.phase === "waiting" && !run.flow && /^attempt \d/.test(run.waiting_for);
export const canRetry = (run) => run.phase === "parked" || awaitsAttempt(run) || (run.state === "failed" && (!run.parent || run.own_failure) && !run.archived && !run.compensated && !run.retry_problem);

export const canRedo = (run) => Boolean(run.flow) && !run.parent && !run.archived && !run.compensated && !["done", "compensating"].includes(run.phase);

/** Apply a verb to each run. Returns the refusals. */
async function applyToAll(runs, verb, body) {
  const refused = [];
  const pending = runs.entries();
  await Promise.all(Array.from({ length: CONCURRENCY }, async () => {
    for (const [at, run] of pending) {
      if (at && at % 50 === 0) notify(`Sent ${count(at)} of ${count(runs.length)}. Keep this tab open.`);
      const message = await post(path`v1/runs/${run.run}/${verb}`, body, `${run.phase} ${run.state === "failed" && run.ms}`).then((reply) => reply.cancelled === false && `run ${run.run} had already ended`, (caught) => caught.message);
      if (message) refused.push({ run, message });
    }
  }));
  return refused;
}

/** The ids of the refused runs, and the first one's cause. */
function whyRefused(refused) {
  const ids = refused.slice(0, MAX_NAMED).map((each) => each.run.run).join(", ");
  if (refused.length === 1) return refused[0].message.includes(ids) ? refused[0].message : `${ids}: ${refused[0].message}`;
  return `${ids}${refused.length > MAX_NAMED ? ", …" : "."} For example: ${refused[0].message}`;
}

/** Return the outcome's text. After a refusal, throw an error whose `succeeded` has the other runs. */
function report(verb, runs, refused) {
  const text = `${verb} ${plural(runs.length - refused.length, "run")}.`;
  if (!refused.length) return text;
  const left = new Set(refused.map((each) => each.run));
  const message = runs.length === 1 ? refused[0].message : `${text} ${count(refused.length)} did not succeed: ${whyRefused(refused)}`;
  throw Object.assign(new Error(message), { succeeded: runs.filter((run) => !left.has(run)) });
}

const cancelRuns = async (runs) => report("Cancelled", runs, await applyToAll(runs, "cancel"));

export async function cancelSelection(runs) {
  const flows = runs.filter((run) => run.flow).length;
  const consequence = `What they have written stays.${flows ? ` They include ${plural(flows, "flow")}, whose calls are cancelled too, and whose compensations run.` : ""}`;
  return (await confirmed(`Cancel ${plural(runs.length, "run")}?`, consequence, "Cancel runs")) && cancelRuns(runs);
}

const suggestsFresh = (text) => text?.includes("--fresh");
const confirmFresh = (runs) => confirmed(`Retry ${plural(runs.length, "run")} afresh?`,
  "The failed work cannot be resumed from what was recorded. A fresh retry runs it from the start, and may repeat changes that it has already made.", "Retry afresh");

/** Retry runs, and offer a fresh retry for those that cannot be resumed. */
export async function retryRuns(runs) {
  let refused = await applyToAll(runs, "retry");
  const cleanedUp = refused.filter((each) => each.message.includes("--continue"));
  if (cleanedUp.length) {
    const choice = h("select", {}, h("option", { value: "fresh" }, "Start over, and repeat all calls"), h("option", { value: "continue" }, "Resume at the failed call"));
    const why = h("p", {}, h("bdi", {}, cleanedUp[0].message.split(": retry with")[0]), ".");
    const chosen = await dialog(`Retry ${plural(cleanedUp.length, "flow")} that cleaned up?`, "Retry", [why, h("label", {}, "How to retry", choice)]);
    if (chosen) refused = [...refused.filter((each) => !cleanedUp.includes(each)), ...(await applyToAll(cleanedUp.map((each) => each.run), "retry", { [choice.value]: true }))];
  }
  const stuck = refused.filter((each) => suggestsFresh(each.message) && !cleanedUp.includes(each)).map((each) => each.run);
  if (stuck.length && (await confirmFresh(stuck))) {
    refused = [...refused.filter((each) => !stuck.includes(each.run)), ...(await applyToAll(stuck, "retry", { fresh: true }))];
  }
  return report("Retried", runs, refused);
}

/** A retry of a flow with failed compensations repeats only those. */
const wouldResume = (run) => run.phase === "cancelled" && !run.failed_compensations;

/** The runs that were stopped or refused on purpose: a test, what happened to them, and the label of their choice. */
const DELIBERATE = [
  [wouldResume, "had been cancelled. A retry does what was called off.", "Include cancelled runs"],
  [(run) => run.expected && run.phase !== "cancelled", "failed with an expected error. A retry may do what was refused.", "Include expected errors"],
];

/** Ask about the chosen runs, and return those to go on with. Deliberate endings are left out, unless the user includes them. */
async function confirmSelection(runs, title, verb, consequence, ...fields) {
  const groups = DELIBERATE.map(([applies, why, label]) => ({ runs: runs.filter(applies), why, label, box: h("input", { type: "checkbox" }) })).filter((group) => group.runs.length);
  const choices = groups.map((group) => [h("p", {}, `${plural(group.runs.length, "run")} ${group.why}`), h("label", { className: "inline" }, group.box, group.label)]);
  const included = () => {
    const leftOut = new Set(groups.flatMap((group) => (group.box.checked ? [] : group.runs)));
    return runs.filter((run) => !leftOut.has(run));
  };
  const total = h("p", { role: "status" }, consequence(included().length));
  for (const { box } of groups) box.onchange = () => { total.textContent = consequence(included().length); };
  if (!(await dialog(title, verb, total, choices, fields))) return [];
  if (!included().length) throw new Error("Nothing was done, because all of the runs were left out.");
  return included();
}

export async function retrySelection(chosen) {
  const undoing = chosen.filter((run) => run.failed_compensations).length;
  const remark = undoing ? ` In ${plural(undoing, "flow")}, only the failed compensations run again.` : "";
  const runs = await confirmSelection(chosen, "Retry the chosen runs?", "Retry", (number) => `This retries ${plural(number, "run")}.${remark}`);
  return runs.length ? retryRuns(runs) : "";
}

const callsIn = (calls, total) => [...new Set(calls.map((call) => call.operator))].join(", ") + ` (${plural(total, "call")})`;

/** Ask which tasks had wrong results, show what a dry run of the first flow has found, and then redo all. */
export async function redoRuns(chosen) {
  const tasks = h("input", { required: true });
  const choices = { "": "Refuse if there are any", drop: "Drop them, and wait for new ones", keep: "Keep them, although they were meant for the old result" };
  const signals = h("select", {}, Object.entries(choices).map(([value, text]) => h("option", { value }, text)));
  const waits = h("input", { type: "checkbox" });
  const fields = [
    h("label", {}, "Tasks to redo, separated by spaces", tasks),
    h("label", {}, "Signals that have arrived since", signals),
    h("label", { className: "inline" }, waits, "Count the time that has passed in later sleeps and timeouts"),
  ];
  const consequence = (number) => `This makes ${plural(number, "flow")} call these tasks again, on the current code. What they have already done is not undone.`;
  const runs = await confirmSelection(chosen, "Redo calls", "Check", consequence, fields);
  if (!runs.length) return "";

  const body = { redo: tasks.value.split(/[\s,]+/).filter(Boolean), signals: signals.value || null, waits: waits.checked ? "keep" : null };
  if (!body.redo.length) throw new Error("Name a task to redo.");
  const refused = await applyToAll(runs, "retry", { ...body, dry_run: true });
  for (const each of refused) each.message = each.message.replace(/: add --signals drop.*/s, ": choose whether to drop or keep them").replace(/: add --waits keep.*/s, ": choose to count that time");
  const accepted = runs.filter((run) => !refused.some((each) => each.run === run));
  if (!accepted.length) throw new Error(runs.length === 1 ? refused[0].message : `None can be redone: ${whyRefused(refused)}`);
  const plan = await post(path`v1/runs/${accepted[0].run}/retry`, { ...body, dry_run: true });
  const findings = [
    accepted.length > 1 && h("p", {}, "For example, in the first of them:"),
    h("p", {}, "Redone: ", h("bdi", {}, callsIn(plan.redone, plan.redone_total))),
    plan.later_total > 0 && h("p", {}, "Again if their input changes: ", h("bdi", {}, callsIn(plan.later, plan.later_total))),
    plan.at_once_total > 0 && h("p", {}, "These may run at once, without their wait: ", h("bdi", {}, callsIn(plan.at_once, plan.at_once_total))),
    plan.inside.length > 0 && h("p", {}, "These child workflows have called it too, and keep their results unless you name them: ", h("bdi", {}, callsIn(plan.inside, plan.inside.length))),
    plan.dropped_signals > 0 && h("p", {}, `${plural(plan.dropped_signals, "signal")} will be dropped.`),
    refused.length > 0 && h("p", {}, `${plural(refused.length, "flow")} cannot be redone: `, h("bdi", {}, whyRefused(refused))),
  ];
  if (!(await dialog(`Redo ${plural(accepted.length, "flow")}?`, "Redo", findings))) return "";
  return report("Redid", runs, [...refused, ...(await applyToAll(accepted, "retry", body))]);
}

export function toolbar(run) {
  const cancel = async () => (await confirmed("Cancel this run?", run.flow ? "Its calls are cancelled too, and its compensations run." : "What it has already written stays.", "Cancel run")) && cancelRuns([run]);
  const fresh = async () => (await confirmFresh([run])) && report("Retried", [run], await applyToAll([run], "retry", { fresh: true }));
  const consequence = wouldResume(run) ? "A retry does what was called off." : "Its failed compensations run again, to undo what the flow has done. The flow stays cancelled.";
  const retry = async () => (run.phase !== "cancelled" || (await confirmed("Retry this cancelled run?", consequence, "Retry run"))) && retryRuns([run]);
  return h("div", { className: "tools", "data-key": "toolbar" },
    canRetry(run) && action(awaitsAttempt(run) ? "Retry now" : "Retry", "runner", retry, { className: "primary" }),
    canRetry(run) && suggestsFresh(run.reason) && action("Retry afresh", "runner", fresh),
    canRedo(run) && action("Redo calls…", "runner", () => redoRuns([run])),
    canCancel(run) && action("Cancel", "runner", cancel),
    canCancel(run) && run.flow && action(run.signals ? "Other signal…" : "Send signal…", "runner", () => askForSignal(run)),
    canCancel(run) && run.flow && action(run.signals ? "Other request…" : "Send request…", "runner", () => askForRequest(run)),
    canCancel(run) && run.flow && action("Upgrade…", "admin", () => upgradeFlows(path`v1/runs/${run.run}/upgrade`)),
    !canCancel(run) && button("Run again…", () => navigate(ROOT + path`start?like=${run.run}`), needs("runner")),
    roleHint("runner", "Changing a run"));
}

/** Show what a dry run of an upgrade has found, and then move the flows that fit. */
export async function upgradeFlows(route) {
  notify("Replaying on the current code…");
  const outdated = (await post(route, { dry_run: true })).flows.filter((each) => !(each.upgraded && each.to && each.to === each.from));
  notify("");
  const [fitting, staying] = [outdated.filter((each) => each.upgraded), outdated.filter((each) => !each.upgraded)];
  if (!outdated.length) return "No open flow needs an upgrade.";
  if (!fitting.length) throw new Error(whyStaying(staying));
  const findings = [h("p", {}, "A replay on the current code matches their history."), staying.length > 0 && h("p", {}, h("bdi", {}, whyStaying(staying)))];
  if (!(await dialog(`Upgrade ${plural(fitting.length, "flow")}?`, "Upgrade", findings))) return "";
  const { flows } = await post(route);
  const left = flows.filter((each) => !each.upgraded);
  const text = `Upgraded ${plural(flows.length - left.length, "flow")}.`;
  if (left.length) throw new Error(`${text} ${whyStaying(left)}`);
  return text;
}

const whyStaying = (flows) => `${plural(flows.length, "flow")} cannot move. Run ${flows[0].run} stays on its code: ${flows[0].reason}`;
