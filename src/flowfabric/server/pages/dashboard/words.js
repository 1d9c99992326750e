// Words that several views share. Names of states are in states.js, formats of times and numbers in format.js.

import { number } from "./format.js";

/** The pages by their addresses: `[title, other words by which the search finds it]`. */
export const PAGES = {
  now: ["Now", "overview home health"],
  runs: ["Runs", "executions jobs list"],
  approvals: ["Approvals", "people wait signal"],
  failures: ["Failures", "errors causes"],
  flows: ["Workflows", "graphs"],
  schedules: ["Schedules", "cron"],
  limits: ["Limits", "quotas budgets"],
  lanes: ["Queues and workers", "lanes"],
  notices: ["Notices", "webhook alerts"],
  audit: ["Audit log", "changes history security"],
  start: ["Start a run", "submit new"],
};
export const TITLES = Object.fromEntries(Object.entries(PAGES).map(([name, [title]]) => [name, title]));

/** The choices of a filter by time: `[seconds, text]`. */
export const SINCE = [["", "Any time"], [900, "Last 15 minutes"], [3_600, "Last hour"], [86_400, "Last 24 hours"], [604_800, "Last 7 days"]];

const NAMES_MAX = 3;
export const several = (names) => names.slice(0, NAMES_MAX).join(", ") + (names.length > NAMES_MAX ? ` and ${number(names.length - NAMES_MAX)} more` : "");

/** Why runs of these tasks do not start, in one line. */
export function whyWaiting({ reason, message, limits = [], missing_capabilities: needs = [] }, lane, kinds) {
  // The quota of a task or queue is called by that name.
  const limit = several(limits.map(({ name }) => name.replace(/^(kind|lane):/, "")));
  return {
    no_capable_worker: needs.length ? `No worker has ${needs.join(" and ")}` : `No worker runs ${several(kinds)}`,
    workers_busy: "All workers are busy",
    lane_paused: `Queue ${lane} is paused`,
    lane_disabled: `Queue ${lane} is closed`,
    granted: "Handed to a worker",
    delayed: "Not due yet",
    retry_backoff: "Waits for the next attempt",
    blocked: "Held back",
    waiting_children: "Waits for other runs",
    reclaim_grace: "Its worker was lost",
    quota_full: `All slots of ${limit} are in use`,
    rate_limited: `${limit} is at its rate limit`,
    budget_exhausted: `Budget ${limit} is used up`,
    limit_missing: `Limit ${limit} does not exist`,
  }[reason] ?? message;
}
