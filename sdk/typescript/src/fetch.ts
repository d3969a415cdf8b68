// The global `fetch` of a pack, which sdk/runtime/features/fetch.js installs.
//
// Each call is one *step*: the host maps its URL to a configured destination, sends the request and records the
// response. *Fuel* is the host's measure of a pack's computation, and a *blob* is a body in its object store.
//
// Existing implementations cannot be used: they are built on sockets or `XMLHttpRequest`, parse every URL, and pass
// every body through a stream, which costs many times the fuel of the step and would read blobs into memory.

import { ambient } from "./ambient.js";
import { TEXT_TYPE } from "./body.js";
import type { Attachment, HostRequest, Outcome } from "./contract.js";
import { StepError, latestRequest } from "./failure.js";
import { FetchHeaders, findHeader, toHostHeaders } from "./headers.js";
import { IDEMPOTENT, REDIRECT_STATUSES, toHostOptions, toStreamHeader } from "./http.js";
import { type Part, attachParts } from "./parts.js";
import { type RequestState, toRequestState } from "./request.js";
import { FetchResponse } from "./response.js";
import { codec, decodeLatin1, encode, encodeLatin1 } from "./text.js";

const NO_BODY = new Uint8Array();
const NO_OPTIONS = {};
const TEXT_HEADER = { name: "content-type", value: encodeLatin1(TEXT_TYPE) };

type Sent = HostRequest["request"];

/**
 * Most calls have a string for a URL, text or nothing for a body, and no rare option. Those start their step here, for
 * half of the fuel. They must send the same bytes as through {@link fetchAny}.
 *
 * `init.forebay` has the options that only this host knows. `hasStarted` is false outside a flow, where no step can
 * start. A `destination` of `null` makes the host choose one by the URL.
 *
 * @internal
 */
export function durableFetch(input: unknown, init?: RequestInit | null): Promise<FetchResponse> {
  try {
    const { method, headers, body, redirect, signal, forebay, integrity } = init ?? (NO_OPTIONS as RequestInit);
    const isWrite = method === "POST" || method === "PUT" || method === "PATCH" || method === "DELETE";
    const isCommon =
      typeof input === "string" &&
      input.startsWith("https://") &&
      (body == null ? isWrite || method === undefined || method === "GET" : isWrite && typeof body === "string") &&
      (!signal || (typeof signal.addEventListener === "function" && !signal.aborted)) &&
      redirect === undefined &&
      forebay === undefined &&
      !integrity &&
      ambient.steps?.hasStarted;
    if (!isCommon) return fetchAny(input, { method, headers, body, redirect, signal, forebay, integrity });

    const list = toHostHeaders(headers);
    if (body != null && !findHeader(list, "content-type")) list.push(TEXT_HEADER);
    const bytes = body == null ? NO_BODY : codec.encode(body as string);
    const request = { method: method ?? "GET", path: input.toWellFormed(), headers: list, body: bytes };
    const val = { destination: null, request, options: null };
    return ambient.steps.start({ tag: "request", val }, readResponse, request, signal);
  } catch (error) {
    return Promise.reject(error);
  }
}

/** Handles any arguments of `fetch`. */
function fetchAny(input: unknown, init: RequestInit): Promise<FetchResponse> {
  const state = toRequestState(input, init);
  if (state.signal?.aborted) throw state.signal.reason;
  if (!state.url.startsWith("https://") && !/^\s*https?:/i.test(state.url)) return Promise.resolve(fetchData(state));
  if (!ambient.steps?.hasStarted) {
    throw new Error("fetch works only in a flow, and not at the top level of a module, in `prepare` or in a reader");
  }
  const parts = state.source?.take();
  return parts === undefined || Array.isArray(parts) ? send(state, parts) : sendWhenBuffered(state, parts);
}

function send(sent: RequestState, parts: Part[] | undefined): Promise<FetchResponse> {
  const attachments: Attachment[] = [];
  const body = parts ? attachParts(parts, attachments) : NO_BODY;
  const request = { method: sent.method, path: sent.url, headers: FetchHeaders.toHost(sent.headers), body };
  if (sent.forebay?.idempotent) request.headers.push(IDEMPOTENT);
  if (sent.forebay?.stream != null) request.headers.push(toStreamHeader(sent.forebay.stream));
  const options = toHostOptions(sent.forebay ?? NO_OPTIONS, sent.redirect !== "follow", attachments);
  const val = { destination: null, request, options };
  const read = sent.redirect === "error" ? readUnlessRedirect : readResponse;
  return ambient.steps.start({ tag: "request", val }, read, request, sent.signal);
}

/** Sends a request once its stream has been read to the end, because a step needs the whole body. */
function sendWhenBuffered(state: RequestState, parts: Promise<Part[]>): Promise<FetchResponse> {
  const { signal } = state;
  return new Promise((resolve, reject) => {
    const onAbort = () => reject(signal!.reason);
    signal?.addEventListener("abort", onAbort);
    const onBuffered = (parts: Part[]) => signal?.aborted || resolve(send(state, parts));
    const stopListening = () => signal?.removeEventListener("abort", onAbort);
    parts.then(onBuffered).catch(reject).then(stopListening);
  });
}

/**
 * Converts the outcome of a step. `handle` is the host's number for it, which `Failure.retryRequest` needs in order to
 * have the request sent again.
 */
function readResponse(outcome: Outcome, handle: number, sent: Sent): FetchResponse {
  if (outcome.tag === "response") {
    latestRequest.handle = handle;
    return FetchResponse.fromHost(outcome.val, sent.method, sent.path, handle);
  }
  const { kind, message } = outcome.val;
  const cause = new StepError(kind, `step ${handle} (fetch, ${sent.method}) failed: ${message}`);
  // Libraries retry a `TypeError` if it has exactly the message of Node.js, so only a failure of the network gets it.
  throw new TypeError(kind === "failed" ? "fetch failed" : `fetch failed: ${cause.message}`, { cause });
}

function readUnlessRedirect(outcome: Outcome, handle: number, sent: Sent): FetchResponse {
  const response = readResponse(outcome, handle, sent);
  if (!REDIRECT_STATUSES.includes(response.status)) return response;
  throw new TypeError("fetch failed", { cause: new Error("unexpected redirect") });
}

/** Answers a `data:` URL, which needs no step. */
function fetchData(state: RequestState): FetchResponse {
  const match = /^\s*data:\s*([^,#]*?)(;\s*base64)?\s*,([^#]*)/i.exec(state.url);
  if (!match) throw new TypeError("fetch needs an absolute URL that starts with https:, http: or data:");
  const [, type, isBase64, data] = match;
  let text = decodeLatin1(encode(data)).replace(/%[\da-f]{2}/gi, unescape);
  try {
    if (isBase64) text = atob(text);
  } catch (cause) {
    throw new TypeError("fetch failed: the data is not base64", { cause });
  }
  const value = encode(type ? type.replace(/^;/, "text/plain;") : "text/plain;charset=US-ASCII");
  const headers = [{ name: "content-type", value }];
  return FetchResponse.fromHost({ status: 200, headers, body: encodeLatin1(text) }, state.method, state.url);
}
