// The global `Response`. `fetch` creates one from the host's recorded response with `fromHost`.

import { ambient } from "./ambient.js";
import { BodySource } from "./body-source.js";
import { BODY, Body, toBodySource } from "./body.js";
import type { HostResponse } from "./contract.js";
import { STEP } from "./failure.js";
import { FetchHeaders } from "./headers.js";
import { REDIRECT_STATUSES } from "./http.js";
import { partsOf } from "./parts.js";
import { normalizeUrl } from "./request.js";
import { keepShapes } from "./shapes.js";
import { encode, stringifyJson } from "./text.js";

/** The host does not record reason phrases, which HTTP/2 does not have. Clients put them in their error messages. */
const STATUS_TEXTS: Record<number, string> = {
  200: "OK",
  201: "Created",
  202: "Accepted",
  203: "Non-Authoritative Information",
  204: "No Content",
  205: "Reset Content",
  206: "Partial Content",
  207: "Multi-Status",
  300: "Multiple Choices",
  301: "Moved Permanently",
  302: "Found",
  303: "See Other",
  304: "Not Modified",
  307: "Temporary Redirect",
  308: "Permanent Redirect",
  400: "Bad Request",
  401: "Unauthorized",
  402: "Payment Required",
  403: "Forbidden",
  404: "Not Found",
  405: "Method Not Allowed",
  406: "Not Acceptable",
  408: "Request Timeout",
  409: "Conflict",
  410: "Gone",
  411: "Length Required",
  412: "Precondition Failed",
  413: "Payload Too Large",
  414: "URI Too Long",
  415: "Unsupported Media Type",
  416: "Range Not Satisfiable",
  422: "Unprocessable Entity",
  423: "Locked",
  424: "Failed Dependency",
  425: "Too Early",
  428: "Precondition Required",
  429: "Too Many Requests",
  431: "Request Header Fields Too Large",
  451: "Unavailable For Legal Reasons",
  500: "Internal Server Error",
  501: "Not Implemented",
  502: "Bad Gateway",
  503: "Service Unavailable",
  504: "Gateway Timeout",
  507: "Insufficient Storage",
};

const forbidsBody = (status: number) => status === 204 || status === 205 || status === 304;

/**
 * A response from the host, the URL that was requested, and the host's number for the request. `Failure.retryRequest`
 * reads that `handle` through `STEP`, to have the request sent again.
 */
interface Fetched extends HostResponse {
  url?: string;
  handle?: number;
}

/** In place of the body, makes the constructor take a {@link Fetched}. */
const FETCHED = Symbol("fetched");

/** @internal */
export class FetchResponse extends Body {
  readonly #head: Fetched | { status: number; statusText: string };
  #headers: FetchHeaders | undefined;

  constructor(body?: unknown, init?: ResponseInit | Fetched | null) {
    super();
    if (body === FETCHED) {
      this.#head = init as Fetched;
      return;
    }
    const { status = 200, statusText = "", headers } = (init ?? {}) as ResponseInit;
    this.#head = { status: Math.trunc(status), statusText: `${statusText}` };
    if (!(this.status >= 200 && this.status <= 599)) throw new RangeError("the status must be from 200 to 599");
    if (/[^\t -~\x80-\xff]/.test(statusText)) throw new TypeError("the status text is invalid");
    if (body != null && forbidsBody(this.status)) throw new TypeError(`a response with status ${status} has no body`);
    this.#headers = new FetchHeaders(headers);
    this[BODY] = body == null ? null : toBodySource(body, this.#headers);
  }

  static fromHost(fetched: Fetched, method: string, url: string, handle?: number): FetchResponse {
    fetched.url = url;
    fetched.handle = handle;
    const response = new FetchResponse(FETCHED, fetched);
    const hasBody = method !== "HEAD" && (fetched.status === 200 || !forbidsBody(fetched.status));
    response[BODY] = hasBody ? new BodySource(partsOf(fetched), undefined, fetched.headers) : null;
    return response;
  }

  static json(value: unknown, init?: ResponseInit): FetchResponse {
    const text = stringifyJson(value);
    if (text === undefined) throw new TypeError("the value cannot be serialized as JSON");
    const response = new FetchResponse(encode(text), init);
    if (!response.headers.has("content-type")) response.headers.set("content-type", "application/json");
    return response;
  }

  static redirect(url: unknown, status = 302): FetchResponse {
    if (!REDIRECT_STATUSES.includes(status)) throw new RangeError(`${status} is not the status of a redirect`);
    return new FetchResponse(null, { status, headers: { location: normalizeUrl(`${url}`) } });
  }

  static error(): FetchResponse {
    return new FetchResponse(FETCHED, { status: 0, headers: [], body: new Uint8Array() });
  }

  get status(): number {
    return this.#head.status;
  }

  get ok(): boolean {
    return this.#head.status >= 200 && this.#head.status <= 299;
  }

  get statusText(): string {
    return "statusText" in this.#head ? this.#head.statusText : (STATUS_TEXTS[this.status] ?? "");
  }

  get headers(): FetchHeaders {
    return (this.#headers ??= FetchHeaders.fromHost((this.#head as Fetched).headers));
  }

  get type(): string {
    return "url" in this.#head ? "basic" : this.status === 0 ? "error" : "default";
  }

  get redirected(): boolean {
    return (this.#head as Fetched).redirectedTo != null;
  }

  get url(): string {
    const { url, redirectedTo } = this.#head as Fetched;
    if (url === undefined) return "";
    const requested = normalizeUrl(url.split("#", 1)[0]);
    if (redirectedTo == null) return requested;
    return /^https?:/.test(redirectedTo) ? redirectedTo : baseOf(requested) + redirectedTo;
  }

  clone(): FetchResponse {
    const copy = new FetchResponse(FETCHED, this.#head as Fetched);
    if ("statusText" in this.#head) copy.#headers = new FetchHeaders(this.#headers);
    copy[BODY] = this[BODY]?.clone() ?? null;
    return copy;
  }

  get [STEP](): number | undefined {
    return (this.#head as Fetched).handle;
  }

  get [Symbol.toStringTag](): string {
    return "Response";
  }
}

// Make responses and bodies cheaper to create (see shapes.ts). The first sample has no body yet, and the second has.
keepShapes(FetchResponse.error());
keepShapes(new FetchResponse());
keepShapes(new BodySource([]));

/**
 * Returns the base URL of the destination (the configured API) that `url` belongs to, or else its origin. The host
 * reports a redirect within a destination as a path relative to that.
 */
function baseOf(url: string): string {
  const above = ambient.baseUrls?.filter((base) => url.startsWith(base) && /^([/?]|$)/.test(url.slice(base.length)));
  return above?.sort().at(-1) ?? /^[^/]*\/\/[^/?]*/.exec(url)![0];
}
