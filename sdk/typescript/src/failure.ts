/** How the host treats a {@link Failure}. */
export type FailureKind = "retry" | "retry-step" | "reject" | "invalid-input" | "cancelled";

/**
 * An error that tells the host whether to retry. Any other exception is reported as a panic and retried.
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
 * - `failed`: the attempts are exhausted, the request cannot be sent, or the child has failed.
 * - `expired`: the flow is older than `limits.flow_age_seconds`.
 * - `cancelled`: an operator cancelled the run, the step or the child.
 * - `too-large`: the response or signal exceeds `limits.response_kib`.
 * - `timed-out`: a wait without a timeout has lasted until the flow's maximum age.
 * - `refused`: the host does not allow the step, such as a child that is nested too deeply. It had no effect.
 */
export type StepErrorKind =
  | number
  | "uncertain"
  | "failed"
  | "expired"
  | "cancelled"
  | "too-large"
  | "timed-out"
  | "refused";

/**
 * A step that did not succeed. Unless it is caught, the event fails and can be replayed, or a run that was cancelled
 * ends as such.
 */
export class StepError extends Failure {
  constructor(
    readonly code: StepErrorKind,
    reason: string,
  ) {
    super(code === "cancelled" ? "cancelled" : "reject", reason);
  }
}

/** Returns `true` if `error` comes from a step that was cancelled. Compensate, and then throw it again. */
export function isCancelled(error: unknown): boolean {
  return findCancellation(error) !== undefined;
}

/**
 * Also looks into the errors of `Promise.any`.
 *
 * @internal
 */
export function findCancellation(error: unknown): Failure | undefined {
  if (error instanceof AggregateError) return error.errors.map(findCancellation).find(Boolean);
  return error instanceof Failure && error.kind === "cancelled" ? error : undefined;
}
