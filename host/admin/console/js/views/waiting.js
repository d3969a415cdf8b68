// Says why a run waits, in the same words in lists and on its page.

import { relative } from "../format.js";

/**
 * A *signal* is a named message that ends the wait of a run. A flow can also hand out a callback URL, and a request to
 * that URL arrives as a signal with this name.
 */
export const CALLBACK = "callback";

const NEXT_ATTEMPT = "next attempt";

/**
 * For each reason: its text, what happens at `until`, and its tone.
 * @type {Record<Schema<"WaitReason">, [(target: string | null) => string, string, string]>}
 */
const REASONS = {
  queued: [(target) => (target ? `Queued for ${target}` : "Waiting for an executor"), NEXT_ATTEMPT, "info"],
  // The runs about one object, or on an ordered route, execute one after another.
  earlier_run: [() => "Queued behind an earlier run", NEXT_ATTEMPT, "info"],
  // All work is stopped, as after a restore, or the tenant is not active, has lost the pack or is far over its quota.
  hold: [() => "On hold, for the whole host or for this tenant", NEXT_ATTEMPT, "warn"],
  collecting: [() => "Collecting events", "starts unless more arrive", "info"],
  sleep: [() => "Sleeping", "wakes up", "info"],
  signal: [
    (target) => `Waiting for ${target === CALLBACK ? "the callback" : `the signal ${target}`}`,
    "times out",
    "info",
  ],
  child: [(target) => `Waiting for the child ${target}`, "times out", "info"],
  request: [(target) => `Waiting for ${target} to answer`, NEXT_ATTEMPT, "info"],
  retry: [(target) => (target ? `A request to ${target} has failed` : "The flow has failed"), NEXT_ATTEMPT, "warn"],
  rate_limit: [(target) => `Held back by a rate limit of ${target}`, NEXT_ATTEMPT, "warn"],
  destination_paused: [(target) => `An operator has paused ${target}`, NEXT_ATTEMPT, "warn"],
  destination_failing: [(target) => `Requests to ${target} keep failing`, NEXT_ATTEMPT, "bad"],
  uncertain: [(target) => `The outcome of a request to ${target} is unknown`, NEXT_ATTEMPT, "uncertain"],
  // In these two, `target` is an app: the operator's registration at a provider, to which each tenant connects.
  connection_missing: [(target) => `The tenant is not connected to ${target}`, NEXT_ATTEMPT, "bad"],
  connection_rejected: [(target) => `The connection to ${target} is rejected`, NEXT_ATTEMPT, "bad"],
};

/** Returns the text of a wait, what happens at its `until`, and its tone. @param {Schema<"Waiting">} waiting */
export function describeWait({ reason, target }) {
  const [text, event, tone] = REASONS[reason];
  return { text: text(target), event, tone };
}

/** Returns the reason and the time of a wait as two lines. @param {Schema<"Waiting">} waiting */
export function waitLines(waiting) {
  const { text, event } = describeWait(waiting);
  return [text, waiting.until && `${event} ${relative(waiting.until)}`];
}
