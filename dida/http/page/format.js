// Numbers, durations and times as text.
import { now } from "./api.js";
import { withoutColours } from "./text.js";

export const count = (number) => number.toLocaleString("en");
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const rounded = (number) => number.toLocaleString("en", { maximumSignificantDigits: number < 10 ? 2 : 3 });

/** Shorten the generated id of a `dida worker` to the digits that tell it from the others. */
export const shortId = (id) => id.replace(/^worker\.([0-9a-f]{6})[0-9a-f]{10}$/, "$1");

export function took(ms) {
  if (ms === null || ms === undefined) return "–";
  if (ms < 999.5) return ms < 1 ? "< 1 ms" : `${Math.round(ms)} ms`;
  const seconds = Math.round(ms / 1000);
  if (seconds < 60) return `${ms < 1e4 ? Number((ms / 1000).toFixed(1)) : seconds} s`;
  const [size, unit, small, part] = seconds < 3600 ? [60, "min", 1, "s"] : seconds < 86400 ? [3600, "h", 60, "min"] : [86400, "d", 3600, "h"];
  const rest = Math.floor((seconds % size) / small);
  return `${Math.floor(seconds / size)} ${unit}${rest ? ` ${rest} ${part}` : ""}`;
}

/** The distance of a time from now, in whole seconds. */
const age = (seconds) => took(1000 * Math.max(1, Math.round(Math.abs(now() - seconds))));
/** For how long an open run has been running, or else waiting in its queue. */
export const elapsed = (run) => age((run.phase !== "queued" && run.began) || run.start);
export const relative = (seconds) => (seconds > now() ? `in ${age(seconds)}` : `${age(seconds)} ago`);

const CLOCK = new Intl.DateTimeFormat([], { timeStyle: "medium", hourCycle: "h23" });
const DAY = new Intl.DateTimeFormat([], { month: "short", day: "numeric" });
const DAY_AND_YEAR = new Intl.DateTimeFormat([], { dateStyle: "medium" });

export const localZone = () => CLOCK.resolvedOptions().timeZone;

/** The local time, with the date unless it is today, and the year unless it is this one. */
export function time(seconds) {
  const [date, today] = [new Date(1000 * seconds), new Date(1000 * now())];
  const day = date.getFullYear() === today.getFullYear() ? DAY : DAY_AND_YEAR;
  return `${date.toDateString() === today.toDateString() ? "" : `${day.format(date)}, `}${CLOCK.format(date)}`;
}

/** True while a step waits on its worker for its next attempt. */
export const isPausing = (run) => Boolean(run.next_attempt) && run.next_attempt > now();
export const phaseOf = (run) => (isPausing(run) ? "waiting" : run.stage) ?? run.phase ?? (run.state === "going on" ? "running" : run.state);

/** What a run is waiting for, with deadlines in local time. */
export const awaited = (run) => run.waiting_for.replace(/until (\S+\+00:00)/g, (all, iso) => (Date.parse(iso) ? `until ${time(Date.parse(iso) / 1000)}` : all));

const OLDER_REASONS = [ // those of releases up to 0.6, as in protocols/wire/older_texts.py
  [/^(\S+) at position \d+ on (\S+?),? (?:raised |failed: )?(.+)$/s, "$3 ($1, on $2)"],
  [/^(\S+) failed(?: at .+? line \d+)?: (\S+) raised (.+)$/s, "$3 ($2, in $1)"],
  [/^(\S+) (?:raised|failed:) (.+)$/s, "$2 ($1)"],
];

/** A failure's reason for lists, which cut long texts at the end. `parts` is the reply's `reason_parts`. */
export function exceptionFirst(reason = "", parts = {}) {
  if (parts.origin) {
    const error = [...reason].slice(parts.error_start).join(""); // the offset counts code points
    return withoutColours(error ? `${error} (${parts.origin})` : reason);
  }
  const form = OLDER_REASONS.find(([pattern]) => pattern.test(reason));
  return withoutColours(form ? reason.replace(...form) : reason);
}

/** Why a run has failed or is not moving; empty if all is well. */
export const cause = (run) => (run.ignored && "ignored") || (run.expected ? "expected: " : "") + exceptionFirst(run.reason, run.reason_parts) || (run.last_error && `retrying${isPausing(run) ? ` at ${time(run.next_attempt)}` : ""}: ${withoutColours(run.last_error)}`) || (run.waiting_for && `waiting for ${awaited(run)}`) || "";
