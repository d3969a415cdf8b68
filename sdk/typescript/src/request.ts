// The global `Request`, and the parsing of the arguments that it shares with `fetch`.
//
// Both turn them into a `RequestState`, so that `fetch` does not have to create a `Request`.

import { optionalGlobal } from "./ambient.js";
import type { BodySource } from "./body-source.js";
import { BODY, Body, toBodySource } from "./body.js";
import { FetchHeaders } from "./headers.js";
import type { DeliveryOptions } from "./http.js";
import { toText } from "./text.js";

/** @internal */
export interface RequestState {
  url: string;
  method: string;
  headers: FetchHeaders;
  source: BodySource | null;
  redirect: string;
  signal: AbortSignal | null | undefined;
  /** The non-standard `init.forebay`, which tells the host how to send and retry the request. */
  forebay: DeliveryOptions | undefined;
}

const STATE = Symbol("state");
const NO_INIT = {};

/** Options that only matter in a browser, and their defaults. */
const INERT_OPTIONS = {
  cache: "default",
  credentials: "same-origin",
  destination: "",
  duplex: "half",
  integrity: "",
  keepalive: false,
  mode: "cors",
  referrer: "about:client",
  referrerPolicy: "",
};

/** An HTTP URL that the URL Standard would leave as it is. */
const NORMAL_URL =
  /^https?:\/\/(?:[a-z\d-]+\.)*[a-z][a-z\d-]*(?:\/(?!\.|%2e|%2E)[\w.~%:@,+=-]*)+(?:\?[!$-&(-;=?-~]*)?$/;

/**
 * Normalizes a URL, unless the pack has no URL parser. The build includes that only if the pack's code mentions `URL`.
 * Without it, only the spelling of `url` properties differs, because the host normalizes what it sends anyway.
 *
 * @internal
 */
export function normalizeUrl(url: string): string {
  const Url = NORMAL_URL.test(url) ? undefined : optionalGlobal("URL");
  return Url ? new Url(url).href : url;
}

/** @internal */
export function toRequestState(input: unknown, init: RequestInit | null | undefined): RequestState {
  const { method, headers, body, redirect, signal, forebay, integrity } = init ?? (NO_INIT as RequestInit);
  const base = input instanceof FetchRequest ? input[STATE] : undefined;
  const state: RequestState = {
    url: base ? base.url : toText(input),
    method: method === undefined ? (base?.method ?? "GET") : `${method}`.toUpperCase(),
    headers: new FetchHeaders(headers === undefined ? base?.headers : headers),
    source: null,
    redirect: redirect ?? base?.redirect ?? "follow",
    signal: signal === undefined ? base?.signal : signal,
    forebay: forebay ?? base?.forebay,
  };
  if (redirect !== undefined && !["follow", "manual", "error"].includes(redirect)) {
    throw new TypeError("`redirect` must be follow, manual or error");
  }
  if (signal && typeof signal.addEventListener !== "function") throw new TypeError("`signal` must be an AbortSignal");
  if (integrity) throw new TypeError("`integrity` is not supported: check the body with `crypto.subtle.digest`");
  if (body == null && !base?.source) return state;

  if (state.method === "GET" || state.method === "HEAD") {
    throw new TypeError("Request with GET/HEAD method cannot have body.");
  }
  if (body == null) {
    state.source = base!.source!.clone();
    base!.source!.isUsed = true;
  } else {
    state.source = toBodySource(body, state.headers);
  }
  return state;
}

/** @internal */
export class FetchRequest extends Body {
  declare [STATE]: RequestState;
  readonly #init: Record<string, unknown>;

  constructor(input: unknown, init?: RequestInit | null) {
    super();
    const state = toRequestState(input, init);
    state.url = normalizeUrl(state.url);
    Object.defineProperties(this, { [STATE]: { value: state }, [BODY]: { value: state.source } });
    this.#init = { ...(input instanceof FetchRequest && input.#init), ...init };
  }

  get url(): string {
    return this[STATE].url;
  }

  get method(): string {
    return this[STATE].method;
  }

  get headers(): FetchHeaders {
    return this[STATE].headers;
  }

  get redirect(): string {
    return this[STATE].redirect;
  }

  get signal(): AbortSignal {
    return (this[STATE].signal ??= new AbortController().signal);
  }

  clone(): FetchRequest {
    const { source, ...state } = this[STATE];
    return new FetchRequest(state.url, { ...this.#init, ...state, body: source?.clone().stream } as any);
  }

  get [Symbol.toStringTag](): string {
    return "Request";
  }

  static {
    for (const [name, fallback] of Object.entries(INERT_OPTIONS)) {
      const get = function (this: FetchRequest) {
        return this.#init[name] ?? fallback;
      };
      Object.defineProperty(this.prototype, name, { get, configurable: true });
    }
  }
}
