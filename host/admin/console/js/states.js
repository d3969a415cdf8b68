// Maps API states to labels and colour tones. Colour always accompanies a label and never replaces it.
//
// A *tone*, such as `good` or `warn`, selects the CSS class `tone-…` and with it a colour.

/** Tone for each API state: `good`, `busy`, `info`, `warn`, `bad`, `uncertain` or `muted`. */
const TONES = {
  // Run statuses and signals.
  queued: "muted",
  running: "busy",
  waiting: "info",
  retrying: "warn",
  cancelling: "warn",
  succeeded: "good",
  ignored: "muted",
  failed: "bad",
  kept: "info",
  consumed: "good",
  // Messages.
  scheduled: "info",
  publishing: "busy",
  uncertain: "uncertain",
  published: "good",
  handed_off: "good",
  cancelled: "muted",
  expired: "muted",
  // Lanes, gates and block reasons.
  healthy: "good",
  open: "good",
  paused: "warn",
  closed: "bad",
  lane_closed: "bad",
  lane_paused: "warn",
  ordering_head: "muted",
  clock_untrusted: "bad",
  recovering: "warn",
  capability: "bad",
  circuit_open: "bad",
  retry_backoff: "warn",
  throttled: "warn",
  lane_full: "warn",
  capacity: "warn",
  fairness: "muted",
  tight: "warn",
  exhausted: "bad",
  // Generations.
  active: "good",
  staged: "info",
  draining: "warn",
  retired: "muted",
  // Tenants and credentials.
  ready: "good",
  suspended: "warn",
  disabled: "bad",
  deleting: "bad",
  needs_authorization: "warn",
  connecting: "info",
  disconnecting: "info",
  failing: "bad",
  rejected: "bad",
  unreadable: "bad",
  // Quota levels.
  near: "warn",
  reached: "bad",
  overrun: "bad",
  runaway: "bad",
  // Verifications.
  same: "good",
  differs: "bad",
  unknown: "muted",
};

/** The statuses of runs that have not ended, and of those that have. */
export const ACTIVE_STATUSES = ["queued", "running", "waiting", "retrying", "cancelling"];
export const ENDED_STATUSES = ["succeeded", "ignored", "failed", "cancelled"];
export const RUN_STATUSES = [...ACTIVE_STATUSES, ...ENDED_STATUSES];

/** Message states, in display order. */
export const MESSAGE_STATES = [
  "scheduled",
  "publishing",
  "retrying",
  "uncertain",
  "published",
  "handed_off",
  "cancelled",
  "expired",
  "failed",
];

/** Returns the tone for a state, or `muted` if the state is unknown. */
export function stateTone(state) {
  return Object.hasOwn(TONES, state) ? TONES[state] : "muted";
}

/** Converts a snake_case API value into a display label. */
export function stateLabel(state) {
  return state.replaceAll("_", " ");
}
