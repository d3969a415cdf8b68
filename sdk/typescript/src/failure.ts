// The errors with which a flow tells the host how its run has failed, and whether to retry it.
//
// A `StepError` comes from a *step*, an operation such as a request that the host carries out. The host identifies a
// step by its *handle*, a number. Libraries often wrap these errors in their own, so this file also unwraps them.

import type { HostErrorKind } from "./contract.js";
import type { Response } from "./payload.js";

/**
 * The property of a response that has the handle of its step.
 *
 * @internal
 */
export const STEP = Symbol("step");

/**
 * The latest request whose response the flow has received, which {@link Failure.retryRequest} repeats by default.
 *
 * @internal
 */
export const latestRequest: { handle?: number } = {};

/** The options of {@link Failure.retryRequest}. */
export interface RetryRequestOptions {
  /** A response of `fetch` or a destination. Defaults to the one that the flow has received last. */
  response?: Response | globalThis.Response;
  /** Throttles the whole destination for this long. By default, only the request backs off. */
  delayMs?: number;
}

/** How the host treats a {@link Failure}. */
export type FailureKind = "retry" | "retry-step" | "reject" | "invalid-input" | "cancelled";

/**
 * An error that tells the host whether to retry. Any other exception fails the run at once.
 *
 * Reasons are shown to operators and must not contain payloads or secrets.
 */
export class Failure extends Error {
  /** @internal */
  constructor(kind: FailureKind, reason: string, delayMs?: number, step?: number) {
    super(reason);
    this.kind = kind;
    this.delayMs = delayMs;
    this.step = step;
  }

  readonly kind: FailureKind;
  /** Minimum delay before a retry. */
  readonly delayMs?: number;
  /** Handle of the step to send again. */
  readonly step?: number;

  /** Creates a failure that is retried with the host's backoff, and after at least `delayMs`. */
  static retry(reason: string, delayMs?: number): Failure {
    return new Failure("retry", reason, delayMs);
  }

  /**
   * Creates a failure that makes the host send a request again, because its response is of no use. Throw it before the
   * flow starts another step. The flow then gets the new response in place of the old one.
   */
  static retryRequest(reason: string, { response, delayMs }: RetryRequestOptions = {}): Failure {
    const step = response ? (response as { [STEP]?: number })[STEP] : latestRequest.handle;
    if (step !== undefined) return new Failure("retry-step", reason, delayMs, step);
    return Failure.reject(`${reason} (not retried: \`retryRequest\` needs a response of \`fetch\` or a destination)`);
  }

  /** Creates a permanent failure that rejects the event. */
  static reject(reason: string): Failure {
    return new Failure("reject", reason);
  }

  /** Creates a permanent failure for a malformed event. */
  static invalidInput(reason: string): Failure {
    return new Failure("invalid-input", reason);
  }
}

/**
 * The reason why a step did not succeed.
 *
 * - A number: the response has this status, which is neither 2xx nor allowed.
 * - `uncertain`: the request may or may not have taken effect.
 * - `failed`: no attempt got a response, the request cannot be sent, or the child has failed.
 * - `expired`: the flow is older than `limits.flow_age_seconds`, or the request got no response in its `retryTime`.
 * - `cancelled`: an operator cancelled the run, the step or the child.
 * - `too-large`: the response or signal exceeds the pack's limits, or the tenant's quota for blobs.
 * - `timed-out`: a wait without a timeout has lasted until the flow's maximum age.
 * - `refused`: the host does not allow the step, such as a child that is nested too deeply. It had no effect.
 * - `conflict`: a record has another version than a write requires. Nothing has changed.
 */
export type StepErrorKind = number | HostErrorKind | "conflict";

/**
 * A step that did not succeed. Unless it is caught, the event fails and can be replayed, or a run that was cancelled
 * ends as such.
 */
export class StepError extends Failure {
  constructor(
    readonly code: StepErrorKind,
    reason: string,
    /** The response, if the code is a status. */
    readonly response?: Response,
    /** The keys of the records that had another version, if the code is `conflict`. */
    readonly keys?: string[],
  ) {
    super(code === "cancelled" ? "cancelled" : "reject", reason);
  }
}

/**
 * Returns `true` if `error` comes from a step that was cancelled, even if `fetch` and a client have wrapped it.
 * Clean up within `ctx.compensate`, and then throw it again.
 */
export function isCancelled(error: unknown): boolean {
  return findCancellation(error) !== undefined;
}

/** The number of errors to look at in search of a failure. */
const WRAPPED_ERRORS_MAX = 1_000;

/** Returns the failures within `error`. Libraries keep the original error in `cause`, or in a property of their own. */
function findFailures(error: unknown): Failure[] {
  const failures = [];
  // The loop also visits the errors that it adds, and the set keeps it from following a cycle.
  const errors = new Set([error]);
  for (const next of errors) {
    if (next instanceof Failure) failures.push(next);
    if (!(next instanceof Error) || next instanceof Failure || errors.size > WRAPPED_ERRORS_MAX) continue;
    const values = Object.values(Object.getOwnPropertyDescriptors(next)).flatMap(({ value }) => value);
    for (const value of values) if (value instanceof Error) errors.add(value);
  }
  return failures;
}

/** @internal */
export function findCancellation(error: unknown): Failure | undefined {
  return findFailures(error).find(({ kind }) => kind === "cancelled");
}

/**
 * Maps each unwrapped failure to the error that wrapped it, whose stack shows the flow's `await`s.
 *
 * @internal
 */
export const wrappers = new WeakMap<Failure, unknown>();

/**
 * Returns what a flow that has thrown `error` fails with. An error that wraps a failure is treated as that. A
 * cancellation takes precedence over other failures within it, so that the run ends as cancelled.
 *
 * @internal
 */
export function unwrapFailure(error: unknown): unknown {
  const failure = findCancellation(error) ?? findFailures(error)[0];
  if (!failure || failure === error) return error;
  // The wrapper's stack leads to the author's code. Its message may contain a payload.
  const frames = (error as Error).stack?.match(/^ +at .*/gm)?.join("\n");
  if (frames) {
    failure.stack = `${failure}\n${frames}`;
    wrappers.set(failure, error);
  }
  return failure;
}
