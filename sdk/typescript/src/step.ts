import { Failure, StepError, type StepErrorKind } from "./failure.js";
import { type HttpRequest, type HttpResponse, type RequestOptions, toRequest, toResponse } from "./http.js";

/** Enough frames to reach the author's line through `request`, `get` and a built-in. Each one costs fuel. */
const CALLER_FRAMES = 4;

/** The options of a step. */
export interface StepOptions extends RequestOptions {
  /** Statuses outside 2xx to return to the flow instead of throwing. */
  allow?: number[];
  /**
   * Throw a `StepError` with the code `uncertain` instead of repeating an attempt that may have taken effect. Use it for
   * writes to APIs without idempotency keys, and look for the result before trying again.
   */
  reportUncertain?: boolean;
}

/** The recorded response to a step. */
export interface Response extends HttpResponse {
  /**
   * Creates a failure that makes the host throttle the destination for `delayMs` and then send the request again. Throw
   * it before starting another step.
   */
  retryAfter(delayMs: number, reason: string): Failure;
}

/**
 * A client for a destination. The operator supplies its base URL and credential.
 *
 * A path is empty or starts with `/`. Pass untrusted segments through `encodeURIComponent`. The host retries transport
 * errors and the statuses 401, 429 and 5xx. Any other status outside 2xx throws a `StepError`, unless it is allowed.
 * Requests are sent concurrently, and each one completes as soon as its response is recorded.
 */
export class Destination {
  readonly #name: string;
  readonly #steps: Steps;

  /** @internal */
  constructor(name: string, steps: Steps) {
    this.#name = name;
    this.#steps = steps;
  }

  /** Sends a request. */
  request(method: string, path: string, options: StepOptions = {}): Promise<Response> {
    // When the step ends, the caller is no longer on the stack.
    const errors = Error as { stackTraceLimit?: number };
    const { stackTraceLimit } = errors;
    errors.stackTraceLimit = CALLER_FRAMES;
    const caller = new Error();
    errors.stackTraceLimit = stackTraceLimit;
    return new Promise((resolve, reject) => {
      const { allow, reportUncertain } = options;
      const request = toRequest(method, path, options);
      this.#steps.start({ destination: this.#name, request, reportUncertain: !!reportUncertain }, (handle, outcome) => {
        let code: StepErrorKind, message: string;
        if (outcome.tag === "response") {
          code = outcome.val.status;
          if ((code >= 200 && code <= 299) || allow?.includes(code)) {
            const response = toResponse(outcome.val) as Response;
            response.retryAfter = (delayMs, reason) => new Failure("retry-step", reason, delayMs, handle);
            return resolve(response);
          }
          message = `status ${code}`;
        } else {
          ({ kind: code, message } = outcome.val);
        }
        const error = new StepError(code, `step ${handle} (${method} to \`${this.#name}\`) failed: ${message}`);
        error.stack = caller.stack;
        reject(error);
      });
    });
  }

  /** Sends a `GET` request. */
  get(path: string, options?: StepOptions): Promise<Response> {
    return this.request("GET", path, options);
  }

  /** Sends a `POST` request. */
  post(path: string, options?: StepOptions): Promise<Response> {
    return this.request("POST", path, options);
  }

  /** Sends a `PUT` request. */
  put(path: string, options?: StepOptions): Promise<Response> {
    return this.request("PUT", path, options);
  }

  /** Sends a `PATCH` request. */
  patch(path: string, options?: StepOptions): Promise<Response> {
    return this.request("PATCH", path, options);
  }

  /** Sends a `DELETE` request. */
  delete(path: string, options?: StepOptions): Promise<Response> {
    return this.request("DELETE", path, options);
  }
}

/** @internal */
export interface Step {
  destination: string;
  request: HttpRequest;
  reportUncertain: boolean;
}

/** @internal */
export type Outcome =
  | { tag: "response"; val: Pick<HttpResponse, "status" | "headers" | "body"> }
  | { tag: "error"; val: { kind: StepErrorKind; message: string } };

/**
 * The contract's `steps` interface.
 *
 * @internal
 */
export interface StepHost {
  start(step: Step): number;
  next(): { handle: number; outcome: Outcome };
}

type OnCompletion = (handle: number, outcome: Outcome) => void;

/**
 * The steps of one flow.
 *
 * A flow ends when its promise has settled and no *required* step is in flight. Every step is required until a race is
 * decided. Nothing tells which steps a promise depends on, so all that are in flight then count as the race's losers.
 *
 * @internal
 */
export class Steps {
  readonly #host: StepHost;
  readonly #inFlight = new Map<number, OnCompletion>();
  #started = 0;
  /** Steps with a lower handle are not required. */
  #firstRequired = 0;
  /** The number of required steps in flight. */
  #required = 0;
  #result?: "done" | { error: unknown };

  constructor(host: StepHost) {
    this.#host = host;
  }

  start(step: Step, onCompletion: OnCompletion): void {
    this.#inFlight.set(this.#host.start(step), onCompletion);
    this.#started++;
    this.#required++;
  }

  /** Lets the flow end without the steps that are in flight. */
  raceDecided(): void {
    this.#firstRequired = this.#started;
    this.#required = 0;
  }

  /** Observes what the connector's `run` returned. */
  follow(flow: void | Promise<void>): void {
    Promise.resolve(flow).then(
      () => void (this.#result = "done"),
      (error) => void (this.#result = { error }),
    );
  }

  /**
   * Delivers the next completion, or returns `false` if the flow has ended. Throws if it has failed.
   *
   * All promise callbacks must have run before each call.
   */
  advance(): boolean {
    if (typeof this.#result === "object") throw this.#result.error;
    if (this.#result && this.#required === 0) return false;
    if (this.#inFlight.size === 0) {
      throw Failure.reject("the flow awaits something other than a step; use a timer to wait");
    }
    const { handle, outcome } = this.#host.next();
    const onCompletion = this.#inFlight.get(handle)!;
    this.#inFlight.delete(handle);
    if (handle >= this.#firstRequired) this.#required--;
    onCompletion(handle, outcome);
    return true;
  }
}

/**
 * Returns versions of `Promise.race` and `Promise.any` that call `onDecided` before their result is seen.
 *
 * @internal
 */
export function observedRaces(onDecided: () => void): Pick<PromiseConstructor, "race" | "any"> {
  const { race, any } = Promise;
  const won = <T>(value: T) => (onDecided(), value);
  return {
    race(values: Iterable<unknown>) {
      return race.call(this, values as unknown[]).then(won, (error) => {
        throw won(error);
      });
    },
    // If `any` rejects, it has no losers.
    any(values: Iterable<unknown>) {
      return any.call(this, values).then(won);
    },
  };
}
