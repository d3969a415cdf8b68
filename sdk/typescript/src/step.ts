import { Failure, StepError, type StepErrorKind } from "./failure.js";
import { type HttpRequest, type HttpResponse, type RequestOptions, toRequest, toResponse } from "./http.js";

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
   * it before awaiting another step.
   */
  retryAfter(delayMs: number, reason: string): Failure;
}

/**
 * A client for a destination. The operator supplies its base URL and credential.
 *
 * A path is empty or starts with `/`. Pass untrusted segments through `encodeURIComponent`. The host retries transport
 * errors and the statuses 401, 429 and 5xx. Any other status outside 2xx throws a `StepError`, unless it is allowed.
 * Requests that are started together, as with `Promise.all`, are sent concurrently.
 */
export class Destination {
  readonly #name: string;
  readonly #queue: StepQueue;

  /** @internal */
  constructor(name: string, queue: StepQueue) {
    this.#name = name;
    this.#queue = queue;
  }

  /** Sends a request. */
  async request(method: string, path: string, options: StepOptions = {}): Promise<Response> {
    const request = toRequest(method, path, options);
    const step = { destination: this.#name, request, reportUncertain: Boolean(options.reportUncertain) };
    // After the `await`, the caller is no longer on the stack.
    const { stack } = new Error();
    const [index, result] = await this.#queue.push(step);
    const failure = (code: StepErrorKind, message: string) =>
      Object.assign(new StepError(code, `step ${index} (${method} to \`${this.#name}\`) failed: ${message}`), { stack });
    if (result.tag === "err") throw failure(result.val.kind, result.val.message);
    const { status } = result.val;
    if ((status < 200 || status > 299) && !options.allow?.includes(status)) throw failure(status, `status ${status}`);
    const retryAfter = (delayMs: number, reason: string) => new Failure("retry-step", reason, delayMs, index);
    return Object.assign(toResponse(result.val), { retryAfter });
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
export type StepResult =
  | { tag: "ok"; val: Pick<HttpResponse, "status" | "headers" | "body"> }
  | { tag: "err"; val: { kind: StepErrorKind; message: string } };

/**
 * Collects requests until the flow is idle. They go to the host as one group and their results arrive together, so the
 * order of requests never depends on which response came first.
 *
 * @internal
 */
export class StepQueue {
  #waiting: { step: Step; resolve(result: [number, StepResult]): void }[] = [];
  #finished = 0;

  push(step: Step): Promise<[number, StepResult]> {
    return new Promise((resolve) => this.#waiting.push({ step, resolve }));
  }

  /** Resolves the waiting steps through `perform`. Returns whether there were any. */
  flush(perform: (steps: Step[]) => StepResult[]): boolean {
    if (this.#waiting.length === 0) return false;
    const group = this.#waiting.splice(0);
    const results = perform(group.map(({ step }) => step));
    group.forEach(({ resolve }, position) => resolve([this.#finished++, results[position]]));
    return true;
  }
}

/**
 * Follows a flow to its end. After creating it, let all promise callbacks run before each call to `advance`.
 *
 * @internal
 */
export class Execution {
  #outcome?: "done" | { error: unknown };

  constructor(
    readonly queue: StepQueue,
    flow: void | Promise<void>,
  ) {
    Promise.resolve(flow).then(
      () => (this.#outcome = "done"),
      (error) => (this.#outcome = { error }),
    );
  }

  /** Performs the next group of steps, even if nothing awaits them. Returns `false` once the flow has finished. */
  advance(perform: (steps: Step[]) => StepResult[]): boolean {
    if (typeof this.#outcome === "object") throw this.#outcome.error;
    if (this.queue.flush(perform)) return true;
    if (!this.#outcome) throw Failure.reject("the flow awaits something other than a step; use a timer to wait");
    return false;
  }
}
