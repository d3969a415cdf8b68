// Direct calls: requests to a customer's API that the host relays with the customer's credential.
//
// Unlike the API's requests in `transport.ts`, they are never retried, and their bodies are not parsed.

import { UnreachableError } from "./errors.js";
import { type Transport, checkName, toApiError } from "./transport.js";

/** The options of {@link Forebay.fetchFor}. */
export interface DirectOptions {
  /** The name or ID of a connection. It is needed only if the tenant has several to the destination's app. */
  connection?: string;
}

/** The options of {@link Forebay.request}, which are those of `fetch` and a connection. */
export interface DirectRequest extends RequestInit, DirectOptions {}

/**
 * One tenant's access to one destination.
 *
 * @internal
 */
export class DirectCaller {
  readonly #transport: Transport;
  /** The path of the base URL at the host. */
  readonly #path: string;

  constructor(transport: Transport, tenant: string, destination: string, connection?: string) {
    const segment = (what: string, name: string) => encodeURIComponent(checkName(what, name));
    const suffix = connection === undefined ? "" : `@${segment("connection", connection)}`;
    this.#transport = transport;
    this.#path = `/direct/${segment("tenant", tenant)}/${segment("destination", destination)}${suffix}`;
  }

  /** Returns the provider's response, or throws the host's error. */
  async request(target: string | URL, init: RequestInit): Promise<Response> {
    const request = this.#build(target, init);
    let response: Response;
    try {
      response = await this.#transport.fetch(request);
    } catch (cause) {
      init.signal?.throwIfAborted();
      throw new UnreachableError(`Forebay at ${new URL(request.url).origin} did not answer a direct call`, { cause });
    }
    if (!response.headers.has("forebay-relayed")) throw toApiError(response, await readError(response, init.signal));
    return checkRedirect(response, init.redirect);
  }

  /** Returns the host's errors as responses too. A vendor's client would retry an exception as a network error. */
  async fetch(input: RequestInfo | URL, init: RequestInit = {}): Promise<Response> {
    const given = input instanceof Request ? await toInit(new Request(input, init)) : init;
    const request = this.#build(input instanceof Request ? input.url : input, given);
    return checkRedirect(await this.#transport.fetch(request), given.redirect);
  }

  #build(target: string | URL, init: RequestInit | Request): Request {
    const given = new Request(this.#url(String(target)), init);
    const headers = new Headers(given.headers);
    if (given.redirect !== "follow") headers.set("forebay-redirect", "manual");
    // The host follows redirects. Following one here could take the token to another server.
    return new Request(given, { headers, redirect: "manual" });
  }

  /** Returns the host's URL for a path or a URL of the provider. */
  #url(target: string): URL {
    const base = new URL(this.#transport.base + this.#path);
    let rest = target;
    if (/^https?:/i.test(target)) {
      // A link in an earlier response already leads through the host, which may not know its own public URL.
      // Only the start of the path counts, because the rest can be a user's text, such as the name of a file.
      const { origin, pathname, search } = new URL(target);
      const prefix = [base.pathname, this.#path].find((path) => pathname.startsWith(`${path}/`));
      rest = (prefix === undefined ? `/${origin}${pathname}` : pathname.slice(prefix.length)) + search;
    } else if (!/^([/?]|$)/.test(target)) {
      throw new TypeError("the path of a direct call must start with `/`");
    }
    const url = new URL(base.href + rest);
    // `URL` resolves dot segments, which could lead to another tenant or to the admin API.
    if (!`${url.pathname}/`.startsWith(`${base.pathname}/`)) {
      throw new TypeError("the path of a direct call must not leave the destination's base URL");
    }
    return url;
  }
}

/** Returns the options that repeat `request` at another URL. */
async function toInit(request: Request): Promise<RequestInit | Request> {
  // A request exposes its body only as a stream, which these two options forbid.
  if (!request.body || !(request.keepalive || request.mode === "no-cors")) return request;
  const { method, headers, signal, redirect, keepalive, mode, cache, credentials, integrity } = request;
  const body = await request.arrayBuffer();
  return { method, headers, body, signal, redirect, keepalive, mode, cache, credentials, integrity };
}

/** Returns the body of an error, or nothing if that breaks off. The headers still say what has happened. */
async function readError(response: Response, signal?: AbortSignal | null): Promise<string> {
  const text = await response.text().catch(() => "");
  signal?.throwIfAborted();
  return text;
}

function checkRedirect(response: Response, mode: RequestRedirect | undefined): Response {
  if (mode === "error" && [301, 302, 303, 307, 308].includes(response.status)) {
    throw new TypeError("the response is a redirect");
  }
  return response;
}
