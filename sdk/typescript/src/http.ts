// Converts between a flow's options, such as `json` and `timeout`, and the requests and bodies that the host takes.
//
// Destinations, `fetch`, messages and the test host share it. `Payload` is the class of everything that has headers and
// a body: events, signals, requests and responses. The host passes the query of an incoming request in the header
// `forebay-query`.

import type { Attachment, HostOptions } from "./contract.js";
import { Failure } from "./failure.js";
import { type Field, type Fields, entriesOf, lastValues, parseFields, urlEncode, valuesOf } from "./fields.js";
import { attachParts, extract, readParts, tagOf } from "./parts.js";
import type * as api from "./payload.js";
import type { Header, HttpRequest, HttpResponse } from "./payload.js";
import { codec, decode, decodeBody, decodeJson, encode, encodeJson, encodeLatin1, toScalar } from "./text.js";

/** Implements the public type of the same name, which documents the methods. */
export class Payload implements api.Payload {
  declare readonly headers: Header[];
  declare readonly body: Uint8Array;

  constructor(headers: Header[], body: Uint8Array) {
    this.headers = headers;
    this.body = body;
  }

  header(name: string): string | undefined {
    const values = this.headerValues(name);
    return values.length > 0 ? values.join(", ") : undefined;
  }

  headerValues(name: string): string[] {
    const wanted = name.toLowerCase();
    return this.headers.filter((header) => header.name === wanted).map(({ value }) => decode(value));
  }

  text(): string {
    return decodeBody(this.body, this, "body");
  }

  json<T = unknown>(): T {
    return decodeJson(this.body, "body", this);
  }

  form<T = Record<string, string | undefined>>(): T {
    return lastValues(readForm(this), "form") as T;
  }

  formValues(name: string): string[] {
    return valuesOf(readForm(this), name);
  }

  query<T = Record<string, string | undefined>>(): T {
    return lastValues(readQuery(this), "query") as T;
  }

  queryValues(name: string): string[] {
    return valuesOf(readQuery(this), name);
  }

  toJSON(): object {
    return { ...this, headers: undefined, body: undefined };
  }

  /** @internal */
  declaredType(): string | undefined {
    return (this as { contentType?: string }).contentType || this.header("content-type");
  }
}

function readForm(payload: Payload): Field[] {
  const type = payload.declaredType() ?? "";
  if (/^multipart\//i.test(type)) {
    throw Failure.invalidInput("the body is a multipart form: read it with `new Response(body, init).formData()`");
  }
  return parseFields(payload.body, type, "body");
}

function readQuery({ headers }: Payload): Field[] {
  return parseFields(headers.findLast(({ name }) => name === "forebay-query")?.value ?? EMPTY, "", "query");
}

type HeaderValue = string | number | bigint | boolean | null | undefined;

/** Headers and at most one of `json`, `form` and `body`. */
export interface Content {
  /** Additional headers. An array repeats its name, and `undefined` and `null` are omitted. */
  headers?: Record<string, HeaderValue | HeaderValue[]> | Iterable<[string, string]>;
  /** A body to serialize as JSON. A `BigInt` is written as a number. */
  json?: unknown;
  /** A body to send as a URL-encoded form. */
  form?: Fields;
  /** Any other body. Describe text and bytes with a `content-type` header. */
  body?: string | ArrayBufferView | ArrayBuffer | Blob | FormData | URLSearchParams;
}

/** The parts of a request besides its method and path. */
export interface RequestOptions extends Content {
  /** Parameters to append to the path. */
  query?: Fields;
}

/** How the host carries out a request. These override `pack.toml`. */
export interface DeliveryOptions {
  /** The milliseconds that an attempt may wait for its response or for more of it, at most 15 minutes. */
  timeout?: number;
  /** The number of attempts after which the host stops retrying. */
  attempts?: number;
  /** The milliseconds after which the host begins no further attempt. */
  retryTime?: number;
  /** Statuses that the flow receives at once. The host does not retry them, and a destination does not throw. */
  allow?: number[];
  /**
   * Declares that a repeat of this request is harmless, as for a search. After an attempt that may have taken effect,
   * the host retries such a request. It holds any other `POST` or `PATCH` until somebody resolves it, unless the
   * destination or `pack.toml` declares that safe.
   */
  idempotent?: boolean;
  /**
   * Fail with the code `uncertain` instead of repeating or holding an attempt that may have taken effect. Use it if the
   * flow can look for the result before it tries again.
   */
  reportUncertain?: boolean;
  /**
   * The name of a stream of the run's feed, to which the host copies the body of a 2xx response as it arrives. The flow
   * still gets the whole response.
   */
  stream?: string;
  /** Keep the body of a 2xx response in the object store, even if it is within `limits.response_kib`. */
  store?: boolean;
  /**
   * Marks the request that subscribes to a provider's webhooks, for a route that has `registered = true`. Such a route
   * verifies webhooks with a secret per connection, which the flow never sees. The host puts it in place of the
   * one `ROUTE_SECRET` in the request. If the provider chooses the secret instead, give a JSON `pointer` to it in the
   * response, from which the host then removes it.
   */
  registers?: string | { route: string; pointer: string };
}

/** The text that the host replaces with a route's secret in a request that `registers` it. */
export const ROUTE_SECRET = "FOREBAY_ROUTE_SECRET";

declare global {
  interface RequestInit {
    /** How Forebay carries out this `fetch`. */
    forebay?: DeliveryOptions;
  }
}

/** @internal */
export const REDIRECT_STATUSES = [301, 302, 303, 307, 308];

const contentType = (value: string): Header => ({ name: "content-type", value: encodeLatin1(value) });

const EMPTY = new Uint8Array();
const JSON_TYPE = contentType("application/json");
const FORM_TYPE = contentType("application/x-www-form-urlencoded");

/**
 * The header that carries the option `idempotent` to the host, which does not send it.
 *
 * @internal
 */
export const IDEMPOTENT: Header = { name: "forebay-idempotent", value: encodeLatin1("true") };

/**
 * Returns the header that tells the host which fields are lists. It is not sent.
 *
 * @internal
 */
export const toListsHeader = (lists: string[]): Header => ({ name: "forebay-lists", value: encode(lists.join("&")) });

/**
 * Returns the header that carries the option `stream` to the host. It is not sent.
 *
 * @internal
 */
export function toStreamHeader(name: string): Header {
  if (typeof name !== "string") throw Failure.reject('`stream` must be the name of a stream, such as "answer"');
  return { name: "forebay-stream", value: encode(name) };
}

/**
 * Encodes headers and a body. The parts of a `Blob` that are in the host's object store are added to `attachments`, for
 * the host to insert. If that argument is missing, they are read into memory.
 *
 * @internal
 */
export function toPayload(
  { headers, json, form, body }: Content,
  attachments?: Attachment[],
  lists?: string[],
): Payload {
  if (json === undefined ? form !== undefined && body !== undefined : form !== undefined || body !== undefined) {
    throw Failure.reject("set only one of `json`, `form` and `body`");
  }
  let all: Header[];
  let bytes: Uint8Array;
  if (json !== undefined) {
    all = [JSON_TYPE];
    bytes = encodeJson(json, "json");
  } else if (form !== undefined) {
    all = [FORM_TYPE];
    bytes = encode(urlEncode(form, lists));
  } else if (body == null || typeof body === "string") {
    all = [];
    bytes = body ? encode(body) : EMPTY;
  } else {
    const extracted = extract(body);
    if (!extracted) throw Failure.reject("`body` must be a string, bytes, a Blob or FormData: use `json` for objects");
    all = extracted.type ? [contentType(extracted.type)] : [];
    bytes = attachments ? attachParts(extracted.parts, attachments) : readParts(extracted.parts);
  }
  if (headers != null) {
    for (const [key, value] of entriesOf(headers)) {
      const name = key.toLowerCase();
      for (const item of Array.isArray(value) ? value : [value]) {
        if (item == null) continue;
        if (name === "content-type") all = all.filter((header) => header.name !== name);
        all.push({ name, value: codec.encode(toScalar(item, `header \`${name}\``)) });
      }
    }
  }
  return new Payload(all, bytes);
}

type Writable<T> = { -readonly [Key in keyof T]: T[Key] };

/**
 * `lists` receives the names of the lists in the form and the query, for {@link toListsHeader}.
 *
 * @internal
 */
export function toRequest(
  method: string,
  path: string | URL,
  options: RequestOptions,
  attachments?: Attachment[],
  lists?: string[],
) {
  if (typeof path !== "string") path = tagOf(path) === "URL" ? path.href : toScalar(path, "a path");
  const query = options.query && urlEncode(options.query, lists, "?");
  const request = toPayload(options, attachments, lists) as Writable<HttpRequest>;
  request.method = method === "POST" || method === "GET" ? method : method.toUpperCase();
  // The query replaces any fragment, which is never sent and would hide what follows it.
  request.path = query ? path.replace(/#.*|$/s, () => (/^[^#]*\?/.test(path) ? "&" : "?") + query) : path;
  return request as HttpRequest;
}

/**
 * Returns `null` if all options have their defaults.
 *
 * @internal
 */
export function toHostOptions(
  { timeout, attempts, retryTime, allow, reportUncertain, store, registers }: DeliveryOptions,
  manualRedirect: boolean,
  attachments: Attachment[] | undefined,
): HostOptions | null {
  const hasLimits = timeout !== undefined || attempts !== undefined || retryTime !== undefined;
  const hasFlags = reportUncertain || store || manualRedirect;
  if (!hasLimits && !hasFlags && !allow && registers == null && !attachments?.length) return null;
  if (attempts !== undefined && !(Number.isInteger(attempts) && attempts >= 1 && attempts < 2 ** 32)) {
    throw Failure.reject("`attempts` must be a positive integer");
  }
  if (allow && !allow.every((status) => Number.isInteger(status) && status >= 100 && status <= 599)) {
    throw Failure.reject("`allow` must list statuses from 100 to 599");
  }
  return {
    reportUncertain: Boolean(reportUncertain),
    timeout: toHostMillis(timeout, "timeout"),
    manualRedirect,
    store: Boolean(store),
    attachments: attachments ?? [],
    attempts: attempts ?? null,
    retryTime: toHostMillis(retryTime, "retryTime"),
    allow: allow ?? [],
    registers: toRegistration(registers),
  };
}

function toRegistration(registers: DeliveryOptions["registers"]): HostOptions["registers"] {
  if (registers == null) return null;
  if (typeof registers === "string") return { route: registers, pointer: null };
  if (typeof registers.route === "string" && typeof registers.pointer === "string") return registers;
  throw Failure.reject("`registers` must be the name of a route, or have a `route` and a `pointer`");
}

function toHostMillis(millis: number | undefined, name: string): bigint | null {
  if (millis === undefined) return null;
  if (typeof millis === "number" && millis > 0 && millis <= Number.MAX_SAFE_INTEGER) return BigInt(Math.ceil(millis));
  throw Failure.reject(`\`${name}\` must be a positive number of milliseconds`);
}

/** @internal */
export function toResponse({ status, headers, body }: Pick<HttpResponse, "status" | "headers" | "body">): HttpResponse {
  const response = new Payload(headers, body) as Writable<HttpResponse>;
  response.status = status;
  return response;
}
