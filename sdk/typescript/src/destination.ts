// The client that `ctx.destination(name)` returns, for HTTP requests and SQL statements.
//
// A *destination* is an API or a database that the operator has configured. Each call is a *step*: the host adds the
// credential, sends and retries the request, and records the response. A statement is a request to the path `/NAME`.
// The host commits a write together with a *receipt*, a row by which it recognizes a repeated call.

import { ambient } from "./ambient.js";
import type { HostResponse, Outcome, Scope } from "./contract.js";
import { Failure, STEP, StepError, latestRequest } from "./failure.js";
import { type DeliveryOptions, Payload, type RequestOptions } from "./http.js";
import { IDEMPOTENT, REDIRECT_STATUSES, toHostOptions, toListsHeader, toRequest, toStreamHeader } from "./http.js";
import { type Part, copyBytes, partsOf, readParts } from "./parts.js";
import type { Response } from "./payload.js";
import type { Steps } from "./steps.js";
import { decodeLatin1, encodeJson } from "./text.js";

/** The options of `ctx.destination`. */
export interface DestinationOptions {
  /** The name or ID of the tenant's connection to send with, instead of the run's own. */
  connection?: string | null;
}

/** The options of a step. */
export interface StepOptions extends RequestOptions, DeliveryOptions {
  /** Aborts the request, which then gets no further attempt. */
  signal?: AbortSignal;
  /** With `manual`, a redirect is returned instead of being followed. */
  redirect?: "follow" | "manual";
}

/** The options of a call of a statement. */
export type StatementOptions = Pick<StepOptions, "timeout" | "attempts" | "retryTime" | "signal">;

/** The result of a statement. An integer beyond 2^53 is a `BigInt`. Decimals, times and bytes (in base64) are strings. */
export interface Rows<T = Record<string, unknown>> {
  /** The rows that it has returned, for all rows of values in their order. */
  rows: T[];
  /** The number of rows that it has changed, or else returned. */
  count: number;
  /**
   * The indexes of the rows of values whose business key (the statement's `key` in pack.toml) an earlier row has
   * already used. They were not applied, and their part of the result is that of the earlier row.
   */
  duplicates: number[];
}

/** The body of the response with which a database has refused a call. Read it with `error.response.json()`. */
export interface Refusal {
  /** The SQLSTATE. It is `07001` if the values do not have the statement's parameters. */
  code: string;
  /** The index of a row of values that is to blame. It is unknown for a deferred constraint, for example. */
  row: number | null;
  /** Names the statement, the row and the parameter or constraint, but no value. */
  reason: string;
  /** The server's own words. They may quote a value, so keep them out of failures and logs. */
  message: string;
}

/**
 * A client for a destination. The operator supplies its base URL and credential.
 *
 * A path is empty, starts with `/`, or is an absolute URL that belongs to the destination, such as that of a next page.
 * Pass untrusted segments through `encodeURIComponent`. The host retries transport errors, rate limits, the statuses
 * 408, 425 and 5xx, a 401 for its own credential, and errors that ask for a retry. When the attempts run out, the last
 * response is final. A final status outside 2xx throws a `StepError`, unless it is allowed. Requests are sent
 * concurrently, and each one completes as soon as its response is recorded.
 */
export class Destination {
  readonly #name: string;
  readonly #steps: Steps;
  readonly #scope: Scope | undefined;

  /** @internal */
  constructor(name: string, steps: Steps, scope?: Scope) {
    this.#name = name;
    this.#steps = steps;
    this.#scope = scope;
  }

  /** Sends a request. */
  request(method: string, path: string | URL, options?: StepOptions): Promise<Response> {
    return this.#send(method, path, options, readResponse);
  }

  // Every method calls this directly, because a further call would add about 1% to the fuel of a step. Fuel is the
  // host's measure of computation.
  #send(method: string, path: string | URL, options: StepOptions = {}, read: typeof readResponse): Promise<Response> {
    const destination = this.#name;
    try {
      const { allow, redirect, body, signal } = options;
      if (signal?.aborted) throw signal.reason;
      const isManual = redirect !== undefined && isManualRedirect(redirect);
      const attachments = body === undefined ? undefined : [];
      const lists: string[] | undefined = options.form || options.query ? [] : undefined;
      const request = toRequest(method, path, options, attachments, lists);
      if (lists?.length) request.headers.push(toListsHeader(lists));
      if (options.idempotent) request.headers.push(IDEMPOTENT);
      if (options.stream != null) request.headers.push(toStreamHeader(options.stream));
      const val = { destination, request, options: toHostOptions(options, isManual, attachments) };
      const sent: Sent = { method, destination };
      if (allow || isManual) sent.allow = isManual ? [...REDIRECT_STATUSES, ...(allow ?? [])] : allow;
      const scope = this.#scope;
      return this.#steps.start(scope ? { tag: "request", val, scope } : { tag: "request", val }, read, sent, signal);
    } catch (error) {
      return Promise.reject(error);
    }
  }

  /** Sends a `GET` request. */
  get(path: string | URL, options?: StepOptions): Promise<Response> {
    return this.#send("GET", path, options, readResponse);
  }

  /** Sends a `POST` request. */
  post(path: string | URL, options?: StepOptions): Promise<Response> {
    return this.#send("POST", path, options, readResponse);
  }

  /** Sends a `PUT` request. */
  put(path: string | URL, options?: StepOptions): Promise<Response> {
    return this.#send("PUT", path, options, readResponse);
  }

  /** Sends a `PATCH` request. */
  patch(path: string | URL, options?: StepOptions): Promise<Response> {
    return this.#send("PATCH", path, options, readResponse);
  }

  /** Sends a `DELETE` request. */
  delete(path: string | URL, options?: StepOptions): Promise<Response> {
    return this.#send("DELETE", path, options, readResponse);
  }

  /**
   * Executes a statement that pack.toml defines for this database, exactly once unless it keeps no receipts.
   *
   * `values` has a property for each parameter, or is an array of up to 1,000 such rows, which share a transaction. A
   * violated constraint throws a `StepError` with the status 409, and an invalid value one with 422. Nothing has then
   * changed, and its response is a {@link Refusal}. An explicit `undefined` is `NULL`.
   */
  execute<T = Record<string, unknown>>(name: string, values: object = {}, options?: StatementOptions): Promise<Rows<T>> {
    return this.#call("POST", name, values, options);
  }

  /** Like `execute`, for a statement that only reads. It needs no receipt. */
  query<T = Record<string, unknown>>(name: string, values: object = {}, options?: StatementOptions): Promise<Rows<T>> {
    return this.#call("GET", name, values, options);
  }

  async #call<T>(method: string, name: string, values: object, options: StatementOptions = {}): Promise<Rows<T>> {
    const json = Array.isArray(values) ? values.map(toRow) : toRow(values);
    const { timeout, attempts, retryTime, signal } = options;
    const response = await this.#send(method, `/${name}`, { json, timeout, attempts, retryTime, signal }, readResult);
    const { rows, count, duplicates = [] } = response.json<Rows<T>>();
    return { rows, count, duplicates };
  }
}

function toRow(row: any): unknown {
  if (typeof row?.toJSON === "function") row = row.toJSON();
  if (typeof row !== "object" || row === null || Array.isArray(row)) return row;
  const parameters = { ...row };
  for (const name in parameters) {
    const value = parameters[name];
    if (typeof value !== "string") parameters[name] = toParameter(value);
  }
  return parameters;
}

/**
 * Converts a parameter of a statement. Bytes, inexact numbers and other values that JSON cannot hold become an object
 * with a `forebay:` key. Only the host knows whether the parameter's type takes such a value, and otherwise refuses its
 * row.
 */
function toParameter(value: unknown): unknown {
  if (value == null) return null;
  if (typeof value === "string" || typeof value === "boolean" || typeof value === "bigint") return value;
  if (typeof value === "number") {
    // From 1e21 on, a number has an exponent, and claims no more digits than it shows.
    const isExact = Math.abs(value) <= Number.MAX_SAFE_INTEGER || (Math.abs(value) >= 1e21 && isFinite(value));
    return isExact ? value : { "forebay:number": `${value}` };
  }
  if (Array.isArray(value)) return value.map(toParameter);
  const bytes = copyBytes(value);
  if (bytes) return { "forebay:bytes": btoa(decodeLatin1(bytes)) };
  try {
    encodeJson(value);
    return value;
  } catch (error) {
    if (!(error instanceof Failure)) throw error;
    return { "forebay:invalid": error.message };
  }
}

/** What is needed to interpret the outcome of a request. */
interface Sent {
  method: string;
  destination: string;
  allow?: number[];
}

function isManualRedirect(redirect: string): boolean {
  if (redirect !== "follow" && redirect !== "manual") throw Failure.reject("`redirect` must be follow or manual");
  return redirect === "manual";
}

/**
 * Converts the outcome of a request. `handle` is the host's number for the step. It is kept in `latestRequest` and in
 * the response, so that `Failure.retryRequest` can tell the host which request to send again.
 */
function readResponse(outcome: Outcome, handle: number, sent: Sent): Response {
  if (outcome.tag === "error") throw new StepError(outcome.val.kind, describe(handle, sent, outcome.val.message));
  const { status } = outcome.val;
  latestRequest.handle = handle;
  const response = new StepResponse(outcome.val, handle);
  if ((status >= 200 && status <= 299) || sent.allow?.includes(status)) return response;
  throw new StepError(status, describe(handle, sent, `status ${status}; see \`run show\` for the response`), response);
}

/** Like `readResponse`, for a statement. The error quotes the refusal's `reason`, which never contains a value. */
function readResult(outcome: Outcome, handle: number, sent: Sent): Response {
  const response = readResponse(outcome, handle, { ...sent, allow: [409, 422] });
  const { status } = response;
  if (status < 300) return response;
  const reason = reasonOf(response) ?? "see `run show` for the response";
  throw new StepError(status, describe(handle, sent, `status ${status}: ${reason}`), response);
}

function reasonOf(response: Response): string | undefined {
  try {
    return response.json<Refusal>().reason;
  } catch {
    // A test's stub may have no body.
    return undefined;
  }
}

function describe(handle: number, { method, destination }: Sent, problem: string): string {
  return `step ${handle} (${method} to \`${destination}\`) failed: ${problem}`;
}

/** Makes the `body` of a response read the object store when it is first needed. */
function readLazily(response: Payload, parts: Part[]): void {
  let body: Uint8Array | undefined;
  Object.defineProperty(response, "body", { get: () => (body ??= readParts(parts)), enumerable: false });
}

class StepResponse extends Payload implements Response {
  declare readonly status: number;
  readonly #recorded: HostResponse;
  readonly #handle: number;

  constructor(recorded: HostResponse, handle: number) {
    super(recorded.headers, recorded.body);
    this.status = recorded.status;
    this.#recorded = recorded;
    this.#handle = handle;
    if (recorded.blob) readLazily(this, partsOf(recorded));
  }

  get blob(): Blob {
    return ambient.createBlob(partsOf(this.#recorded), this.declaredType() ?? "");
  }

  get redirectedTo(): string | undefined {
    return this.#recorded.redirectedTo ?? undefined;
  }

  get [STEP](): number {
    return this.#handle;
  }
}
