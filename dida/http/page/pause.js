// The button that pauses or resumes a queue or a schedule.
import { action } from "./actions.js";
import { path, set } from "./api.js";

export function pauseButton(kind, { name, paused }, role = "admin") {
  const verb = paused ? "Resume" : "Pause";
  return action(verb, role, async () => {
    await set(path`v1/${kind}s/${name}/${verb.toLowerCase()}`);
    return `${verb}d ${kind} ${name}.`;
  }, { "aria-label": `${verb} ${name}`, "data-key": "pause" });
}
