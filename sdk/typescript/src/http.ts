import { Failure } from "./failure.js";

/** @internal */
export const encode = (text: string): Uint8Array => new TextEncoder().encode(text);
/** @internal */
export const decode = (bytes: Uint8Array): string => new TextDecoder().decode(bytes);
/** @internal */
export const encodeJson = (value: unknown): Uint8Array => encode(JSON.stringify(value) ?? "null");

/** @internal */
export function decodeJson<T>(bytes: Uint8Array, label: string): T {
  try {
    return JSON.parse(decode(bytes));
  } catch (error) {
    // The parser's message may quote the input.
    throw error instanceof SyntaxError ? Failure.invalidInput(`the ${label} is not JSON`) : error;
  }
}

/** An HTTP header. The name is lowercase, and the value is not necessarily UTF-8. */
export interface Header {
  name: string;
  value: Uint8Array;
}

/** The headers and body of an event, request or response. */
export class Payload {
  constructor(
    readonly headers: Header[],
    readonly body: Uint8Array,
  ) {}

  /** Returns the first header with the given name. */
  header(name: string): string | undefined {
    const header = this.headers.find((header) => header.name === name.toLowerCase());
    return header && decode(header.value);
  }

  /** Decodes the body as UTF-8. */
  text(): string {
    return decode(this.body);
  }

  /** Parses the body as JSON, or throws a permanent failure. `T` is not checked. */
  json<T = unknown>(): T {
    return decodeJson(this.body, "body");
  }
}

/** A provider's response. */
export type HttpResponse = Payload & { readonly status: number };

/** A request as the host receives it. The path includes the query. */
export type HttpRequest = Payload & { readonly method: string; readonly path: string };

/** Fields to URL-encode. An array repeats its name, and `undefined` is omitted. */
export type Fields = Record<string, string | number | boolean | undefined | (string | number)[]>;

/** Headers and at most one of `json`, `form` and `body`. */
export interface Content {
  /** Additional headers. Credentials are added by the host. */
  headers?: Record<string, string>;
  /** A body to serialize as JSON. */
  json?: unknown;
  /** A body to send as a URL-encoded form. */
  form?: Fields;
  /** A raw body. Describe it with a `content-type` header. */
  body?: string | Uint8Array;
}

/** The parts of a request besides its method and path. */
export interface RequestOptions extends Content {
  /** Parameters to append to the path. */
  query?: Fields;
}

/** @internal */
export function toPayload({ headers = {}, json, form, body = "" }: Content): Payload {
  const all = new Map<string, string>();
  if (json !== undefined) {
    all.set("content-type", "application/json");
    body = encodeJson(json);
  } else if (form !== undefined) {
    all.set("content-type", "application/x-www-form-urlencoded");
    body = urlEncode(form);
  }
  if (typeof body === "string") body = encode(body);
  if (!(body instanceof Uint8Array)) throw new TypeError("`body` must be a string or bytes: use `json` for objects");
  for (const [name, value] of Object.entries(headers)) all.set(name.toLowerCase(), value);
  const encoded = Array.from(all, ([name, value]) => ({ name, value: encode(value) }));
  return new Payload(encoded, body);
}

/** @internal */
export function toRequest(method: string, path: string, options: RequestOptions): HttpRequest {
  const query = urlEncode(options.query ?? {});
  const suffix = query && (path.includes("?") ? "&" : "?") + query;
  return Object.assign(toPayload(options), { method: method.toUpperCase(), path: path.concat(suffix) });
}

/** @internal */
export function toResponse({ status, headers, body }: Pick<HttpResponse, "status" | "headers" | "body">): HttpResponse {
  return Object.assign(new Payload(headers, body), { status });
}

function urlEncode(fields: Fields): string {
  const pairs = Object.entries(fields).flatMap(([name, values]) =>
    [values ?? []].flat().map((value) => `${encodeURIComponent(name)}=${encodeURIComponent(value)}`),
  );
  return pairs.join("&");
}
