// Which version of the code a run is on.

/** Stands for the workers' own code where a version is expected. */
export const OWN_CODE = "own";

/** Whether a run is among a version's open runs, as the scheduler counts them. On the workers' own code, only flows count. */
export const isOpenOn = (run, version) => run.state === "going on" && !run.parent && Boolean(version === OWN_CODE ? run.flow && !run.code : run.code?.startsWith(version));

export function presentVersion(run) {
  if (run.code) return `on version ${run.code}`;
  return run.phase === "queued" && !run.flow ? "gets its version at its start" : "on the workers' own code";
}
