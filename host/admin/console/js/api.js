// Admin API client: JSON over fetch, with bearer authentication and timeouts.
//
// A request names a path of the OpenAPI description. Its `parameters` fill the placeholders of that path, and the
// remaining ones form the query string. tests/tidy/console checks all requests against the description.

import { parseResponse, syncClock } from "./format.js";
import { clearToken, token } from "./session.js";

/** Root of the admin listener as the browser sees it, including the path prefix of any reverse proxy. */
const ROOT = new URL("..", location.origin + location.pathname);

/** Timeouts for reads and changes. The latter is longer because a change may compile or run packs. */
const TIMEOUT_MS = 15_000;
const LONG_TIMEOUT_MS = 310_000;

/** A failed API request. `status` is 0 if no response was received. */
export class ApiError extends Error {
  constructor(status, code, message) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/**
 * Returns an error handler that yields `value` for a response with `status`, and passes on any other error.
 * @type {<Value>(status: number, value: Value) => (error: any) => Value}
 */
export const orElse = (status, value) => (error) => {
  if (error.status === status) return value;
  throw error;
};

/** Sends a GET request. `signal` aborts it. @type {Get} */
export function get(path, parameters, signal) {
  return request("GET", expand(path, parameters), undefined, signal, TIMEOUT_MS);
}

/** Sends a POST request with an optional JSON body. @type {Post} */
export function post(path, parameters, body) {
  return send("POST", path, parameters, body);
}

/** Sends a request that changes something, with an optional JSON body. @type {Send} */
export function send(method, path, parameters, body) {
  return request(method, expand(path, parameters), body, undefined, LONG_TIMEOUT_MS);
}

/**
 * Yields the server-sent events of a GET request. `EventSource` cannot send the token, and hides the code of an error.
 * @type {Listen}
 */
export async function* listen(path, parameters, signal) {
  const response = await open("GET", expand(path, parameters), undefined, signal);
  if (!response.ok) throw toError(response, await readJson(response, signal));
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part; (part = await reader?.read()) && !part.done; ) {
    // The host writes each field as one line.
    const frames = (rest + part.value).split("\n\n");
    rest = frames.pop() ?? "";
    for (const frame of frames) {
      const fields = frame.split("\n").map((line) => /^(\w*):? ?(.*)$/s.exec(line)?.slice(1) ?? []);
      const { event, id, data } = Object.fromEntries(fields);
      signal.throwIfAborted();
      if (data) yield { event, id, data: parseResponse(data) };
    }
  }
}

/** Fetches `/readyz`. A 503 with a readiness body is returned as a result, not thrown. */
export function readiness(signal) {
  return request("GET", "/readyz", undefined, signal, TIMEOUT_MS, (json) => typeof json.ready === "boolean");
}

function expand(template, parameters = {}) {
  const path = template.replace(/\{(\w+)\}/g, (_, name) => encodeURIComponent(parameters[name]));
  const query = Object.entries(parameters).filter(([name]) => !template.includes(`{${name}}`));
  return withQuery(path, Object.fromEntries(query));
}

/** Appends the non-empty parameters to `path` as a query string. */
export function withQuery(path, parameters) {
  const entries = Object.entries(parameters).filter(
    ([, value]) => value !== undefined && value !== null && value !== "",
  );
  return entries.length === 0 ? path : `${path}?${new URLSearchParams(entries)}`;
}

async function request(method, path, body, signal, timeout, isResult = (_) => false) {
  const response = await open(method, path, body, signal, [AbortSignal.timeout(timeout)]);
  const json = await readJson(response, signal);
  if (response.ok || (json && isResult(json))) return json;
  throw toError(response, json);
}

/** @param {AbortSignal[]} [timeouts] */
async function open(method, path, body, signal, timeouts = []) {
  const response = await fetch(new URL(`.${path}`, ROOT), {
    method,
    headers: headers(body),
    body: body === undefined ? undefined : JSON.stringify(body),
    signal: AbortSignal.any(signal ? [signal, ...timeouts] : timeouts),
    cache: "no-store",
    // The host uses no cookies, but a single sign-on proxy in front of it may.
    credentials: "same-origin",
    redirect: "error",
  }).catch((error) => {
    if (signal?.aborted) throw error;
    throw new ApiError(
      0,
      "unreachable",
      error.name === "TimeoutError" ? "The request timed out." : "The host is unreachable.",
    );
  });
  syncClock(response.headers.get("date"));
  return response;
}

function toError(response, json) {
  /** @type {Schema<"ErrorDetail">} */
  const detail = json?.error;
  // While the host throttles wrong tokens, it reports them with 429.
  const status = detail?.code === "too_many_failures" ? 401 : response.status;
  if (status === 401) clearToken();
  return new ApiError(
    status,
    detail?.code ?? "unknown",
    detail?.message ?? `Request failed with status ${response.status}.`,
  );
}

function headers(body) {
  const bearer = token();
  return {
    ...(bearer === null ? {} : { authorization: `Bearer ${bearer}` }),
    ...(body === undefined ? {} : { "content-type": "application/json" }),
  };
}

async function readJson(response, signal) {
  try {
    return parseResponse(await response.text());
  } catch (error) {
    if (signal?.aborted) throw error;
    return null;
  }
}
