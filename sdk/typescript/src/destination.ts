import { Failure, StepError, type StepErrorKind } from "./failure.js";
import { type HttpResponse, Payload, type RequestOptions, toRequest } from "./http.js";
import type { HostResponse, Outcome, Steps } from "./steps.js";

/** The options of a step. */
export interface StepOptions extends RequestOptions {
  /** Statuses outside 2xx to return to the flow instead of throwing. */
  allow?: number[];
  /**
   * Throw a `StepError` with the code `uncertain` instead of repeating an attempt that may have taken effect. Use it
   * for writes to APIs without idempotency keys, and look for the result before trying again.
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
    const destination = this.#name;
    try {
      const request = toRequest(method, path, options);
      const val = { destination, request, options: options.reportUncertain ? { reportUncertain: true, timeout: null, manualRedirect: false, store: false, attachments: [] } : null };
      const sent = { method, destination, allow: options.allow };
      return this.#steps.start({ tag: "request", val }, readResponse, sent);
    } catch (error) {
      return Promise.reject(error);
    }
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

/** What is needed to interpret the outcome of a request. */
interface Sent {
  method: string;
  destination: string;
  allow: number[] | undefined;
}

function readResponse(outcome: Outcome, handle: number, sent: Sent): Response {
  let code: StepErrorKind, message: string;
  if (outcome.tag === "response") {
    code = outcome.val.status;
    if ((code >= 200 && code <= 299) || sent.allow?.includes(code)) return new StepResponse(outcome.val, handle);
    message = `status ${code}`;
  } else {
    ({ kind: code, message } = outcome.val);
  }
  throw new StepError(code, `step ${handle} (${sent.method} to \`${sent.destination}\`) failed: ${message}`);
}

class StepResponse extends Payload implements Response {
  declare readonly status: number;
  readonly #handle: number;

  constructor({ status, headers, body }: HostResponse, handle: number) {
    super(headers, body);
    this.status = status;
    this.#handle = handle;
  }

  retryAfter(delayMs: number, reason: string): Failure {
    return new Failure("retry-step", reason, delayMs, this.#handle);
  }
}
