// Sends the API's requests for the classes in `index.ts`, and retries them.
//
// Any request may be sent several times, so every operation in `ROUTES` must be idempotent or carry an idempotency key.

import { type EventSourceMessage, createParser } from "eventsource-parser";

import { ROUTES, type operations } from "./api.js";
import { ApiError, UnreachableError } from "./errors.js";
import { parseJson, stringifyJson } from "./json.js";

const RETRY_FOR_MS = 60_000;
/** The host gives up on a request after 30 seconds, and its answer is more useful than our own timeout. */
const TIMEOUT_MS = 35_000;
/** How often a host sends a comment on a quiet stream of events. */
const PING_INTERVAL_MS = 15_000;
const BACKOFF_MS_MIN = 100;
const BACKOFF_MS_MAX = 5_000;
/** A timer with a longer delay fires at once. */
const TIMER_MS_MAX = 2 ** 31 - 1;

/** These have a status that is retried otherwise, but last until somebody changes the token or the tenant. */
const LASTING_CODES = ["too_many_failures", "quota_exceeded", "tenant_disabled"];

/** How the client reaches a host. */
export interface TransportOptions extends RequestOptions {
  /** The URL of the admin listener, such as `http://127.0.0.1:8081`. */
  url: string | URL;
  /** An API token, normally with the role `application`. */
  token?: string;
}

/** How the client makes and retries its requests. */
export interface RequestOptions {
  /** For how long after its first failure a request is retried. Defaults to a minute. 0 turns retries off. */
  retryForMs?: number;
  /** The time limit of one attempt, in addition to the time for which it waits for a run. Defaults to 35 seconds. */
  timeoutMs?: number;
  /** Replaces the global `fetch`. */
  fetch?: typeof fetch;
}

/** The options of every call. */
export interface CallOptions {
  /** Ends the call and its retries. That does not undo a request that has reached the host, or cancel a run. */
  signal?: AbortSignal;
}

type Json<Message> = Message extends { content: { "application/json": infer Content } } ? Content : never;
type Reply<Id extends keyof operations> = Json<operations[Id]["responses"][keyof operations[Id]["responses"]]>;

interface Call<Id extends keyof operations> extends CallOptions {
  path?: operations[Id]["parameters"]["path"];
  query?: operations[Id]["parameters"]["query"];
  body?: Json<operations[Id]["requestBody"]>;
}

/** @internal */
export type Failure = { error: ApiError | UnreachableError; retryAfterMs: number };
type Attempt = { reply: unknown } | Failure;

/** @internal */
export class Transport {
  /** The URL of the admin listener, without a trailing slash. */
  readonly base: string;
  readonly #headers: Headers;
  readonly #retryForMs: number;
  readonly #timeoutMs: number;
  readonly #fetch: typeof fetch | undefined;

  // `fetch` reports a bad URL or header like a network error, which would be retried. So they are checked here.
  constructor(options: TransportOptions) {
    const url = new URL(options.url);
    if (!["http:", "https:"].includes(url.protocol) || url.username || url.password) {
      throw new TypeError("`url` must start with http:// or https://, and contain no user name or password");
    }
    this.base = url.origin + url.pathname.replace(/\/$/, "");
    this.#headers = new Headers({ "content-type": "application/json" });
    const token = options.token?.trim();
    if (token) {
      // The error of `Headers` would quote the token.
      if (!/^[ -~]+$/.test(token)) throw new TypeError("`token` must be one line of ASCII");
      this.#headers.set("authorization", `Bearer ${token}`);
    }
    this.#retryForMs = options.retryForMs ?? RETRY_FOR_MS;
    this.#timeoutMs = options.timeoutMs ?? TIMEOUT_MS;
    this.#fetch = options.fetch;
  }

  /** Calls an operation until it succeeds, fails for good or runs out of time. */
  async call<Id extends keyof operations>(id: Id, call: Call<Id>): Promise<Reply<Id>> {
    const [method] = ROUTES[id];
    const url = this.url(id, call);
    const timeoutMs = this.#timeoutMs + Number(url.searchParams.get("wait_ms"));
    const body = stringifyJson(call.body);
    // Following a redirect could turn a POST into a GET, whose success would mean nothing.
    const request: RequestInit = { method, headers: this.#headers, body, redirect: "manual" };

    const retries = this.retries();
    for (;;) {
      const attempt = await this.#attempt(url, request, timeoutMs, call.signal);
      if ("reply" in attempt) return attempt.reply as Reply<Id>;
      await retries.afterFailure(attempt, call.signal);
    }
  }

  /** Returns the URL of an operation. */
  url<Id extends keyof operations>(id: Id, call: Call<Id>): URL {
    const url = new URL(this.base + fillPath(ROUTES[id][1], call.path ?? {}));
    for (const [name, value] of Object.entries(call.query ?? {})) {
      if (value !== undefined && value !== null) url.searchParams.set(name, String(value));
    }
    return url;
  }

  retries(): Retries {
    return new Retries(this.#retryForMs);
  }

  /** Yields the server-sent events of one request, and last its failure, unless the host has ended the response. */
  async *listen(url: URL, signal?: AbortSignal): AsyncGenerator<EventSourceMessage | Failure, void> {
    const controller = new AbortController();
    // The time only counts while the client waits for the host, and not while its caller handles an event.
    const within = <Value>(timeoutMs: number, promise: Promise<Value>) => {
      const timer = abortAfter(controller, timeoutMs);
      return promise.finally(() => clearTimeout(timer));
    };
    // With a content type, a browser would first have to ask for permission.
    const headers = new Headers(this.#headers);
    headers.delete("content-type");
    headers.set("accept", "text/event-stream");
    const either = signal ? AbortSignal.any([signal, controller.signal]) : controller.signal;
    try {
      signal?.throwIfAborted();
      const request: RequestInit = { method: "GET", headers, redirect: "manual", signal: either };
      const response = await within(this.#timeoutMs, (this.#fetch ?? fetch)(url, request));
      if (!response.ok || !response.body || !response.headers.get("content-type")?.startsWith("text/event-stream")) {
        return yield toFailure(response, await within(this.#timeoutMs, response.text()));
      }
      const events: EventSourceMessage[] = [];
      const parser = createParser({ onEvent: (event) => events.push(event) });
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (;;) {
        const { done, value } = await within(this.#timeoutMs + PING_INTERVAL_MS, reader.read());
        if (done) return;
        parser.feed(value);
        for (const event of events.splice(0)) {
          yield event;
          signal?.throwIfAborted();
        }
      }
    } catch (cause) {
      signal?.throwIfAborted();
      yield unanswered("GET", url, cause);
    } finally {
      controller.abort();
    }
  }

  /** Sends a request once, with the token as its only `Authorization`. */
  fetch(request: Request): Promise<Response> {
    const authorization = this.#headers.get("authorization");
    if (authorization) request.headers.set("authorization", authorization);
    else request.headers.delete("authorization");
    return (this.#fetch ?? fetch)(request);
  }

  async #attempt(url: URL, request: RequestInit, timeoutMs: number, signal?: AbortSignal): Promise<Attempt> {
    signal?.throwIfAborted();
    const controller = new AbortController();
    const abort = () => controller.abort();
    const timer = abortAfter(controller, timeoutMs);
    signal?.addEventListener("abort", abort);
    try {
      const response = await (this.#fetch ?? fetch)(url, { ...request, signal: controller.signal });
      return interpret(response, await response.text());
    } catch (cause) {
      signal?.throwIfAborted();
      return unanswered(request.method, url, cause);
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", abort);
    }
  }
}

/**
 * The pauses between the attempts of one call.
 *
 * @internal
 */
export class Retries {
  readonly #retryForMs: number;
  #backoffMs = BACKOFF_MS_MIN;
  #deadline: number | undefined;

  constructor(retryForMs: number) {
    this.#retryForMs = retryForMs;
  }

  /** Waits until the next attempt is due, or throws the error if there will be none. */
  async afterFailure({ error, retryAfterMs }: Failure, signal?: AbortSignal): Promise<void> {
    this.#deadline ??= performance.now() + this.#retryForMs;
    const delayMs = retryAfterMs + this.#nextBackoffMs();
    if (!isTransient(error) || performance.now() + delayMs > this.#deadline) throw error;
    await sleep(delayMs, signal);
  }

  /** Waits before a stream that the host has ended is opened again. */
  afterClose(signal?: AbortSignal): Promise<void> {
    return sleep(this.#nextBackoffMs(), signal);
  }

  /** Notes that a stream has worked for this long. The pauses keep growing if each one is closed at once. */
  recovered(lastedMs: number): void {
    this.#deadline = undefined;
    if (lastedMs >= this.#backoffMs) this.#backoffMs = BACKOFF_MS_MIN;
  }

  #nextBackoffMs(): number {
    // The jitter keeps the clients of a restarting host from returning all at once.
    const delayMs = this.#backoffMs * (0.5 + Math.random() / 2);
    this.#backoffMs = Math.min(2 * this.#backoffMs, BACKOFF_MS_MAX);
    return delayMs;
  }
}

/**
 * Returns the failure of a request that got no answer. It leaves out the query, which may contain a token.
 *
 * @internal
 */
export function unanswered(method: string | undefined, url: URL, cause?: unknown): Failure {
  const error = new UnreachableError(`Forebay at ${url.origin} did not answer ${method} ${url.pathname}`, { cause });
  return { error, retryAfterMs: 0 };
}

function abortAfter(controller: AbortController, timeoutMs: number): ReturnType<typeof setTimeout> {
  const timeOut = () => controller.abort(new DOMException(`no response within ${timeoutMs} ms`, "TimeoutError"));
  return setTimeout(timeOut, Math.min(timeoutMs, TIMER_MS_MAX));
}

/**
 * Resolves after a time, or rejects when `signal` is aborted.
 *
 * @internal
 */
export function sleep(milliseconds: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const abort = () => {
      clearTimeout(timer);
      reject(signal?.reason);
    };
    const wake = () => {
      signal?.removeEventListener("abort", abort);
      resolve();
    };
    const timer = setTimeout(wake, Math.min(milliseconds, TIMER_MS_MAX));
    signal?.addEventListener("abort", abort, { once: true });
  });
}

/**
 * Returns a tenant's name, an app's name or an ID, unless it would change the meaning of a request.
 *
 * Without a tenant, a list has the rows of all tenants, and a start goes to `default`. Dots would select another path.
 *
 * @internal
 */
export function checkName(what: string, value: unknown): string {
  if (typeof value !== "string" || /^\.*$/.test(value)) throw new TypeError(`\`${what}\` must be a name or an ID`);
  return value;
}

function fillPath(template: string, values: Record<string, unknown>): string {
  return template.replace(/\{(\w+)\}/g, (_, name) => encodeURIComponent(checkName(name, values[name])));
}

function interpret(response: Response, text: string): Attempt {
  const body = parseJson(text);
  return response.ok && body !== undefined ? { reply: body } : toFailure(response, text);
}

function toFailure(response: Response, text: string): Failure {
  const error = toApiError(response, text);
  return { error, retryAfterMs: error.retryAfterMs };
}

/**
 * Returns the error for a response that has this body.
 *
 * @internal
 */
export function toApiError({ status, headers }: Response, text: string): ApiError {
  // A direct call's error has its code in a header too, which is all that the response to a `HEAD` has.
  const { code = headers.get("forebay-error"), message = code, reason } = parseJson(text)?.error ?? {};
  const retryAfterMs = parseRetryAfter(headers.get("retry-after") ?? "");
  if (typeof code === "string") return new ApiError(status, code, message, reason, retryAfterMs);
  const unexpected = `the response, with status ${status}, is not from Forebay's API`;
  return new ApiError(status, "unexpected_response", unexpected, undefined, retryAfterMs);
}

/** Returns the delay in milliseconds. A host sends seconds, but a proxy may send a date. */
function parseRetryAfter(value: string): number {
  const delayMs = /^\d+$/.test(value) ? Number(value) * 1_000 : Date.parse(value) - Date.now();
  return delayMs > 0 ? delayMs : 0;
}

function isTransient(error: ApiError | UnreachableError): boolean {
  if (!(error instanceof ApiError)) return true;
  return (error.status === 408 || error.status === 429 || error.status >= 500) && !LASTING_CODES.includes(error.code);
}
