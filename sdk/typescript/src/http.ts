import { Failure } from "./failure.js";

/**
 * Converts UTF-8. A pack replaces these functions with the host's, which saves the detour through the standard classes.
 *
 * @internal
 */
export const codec = {
  encode: (text: string): Uint8Array => new TextEncoder().encode(text),
  decode: (bytes: Uint8Array): string => new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes),
};

/**
 * Converts a value to a string that can cross the component boundary.
 *
 * @internal
 */
export const toText = (value: unknown): string => String(value).toWellFormed();
/** @internal */
export const encode = (text: string): Uint8Array => codec.encode(toText(text));
/** @internal */
export const encodeJson = (value: unknown): Uint8Array => codec.encode(JSON.stringify(value) ?? "null");

/** @internal */
export function decode(bytes: Uint8Array): string {
  const text = codec.decode(bytes);
  return text[0] === "\ufeff" ? text.slice(1) : text;
}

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

/** The headers and body of an event, signal, request or response. */
export class Payload {
  declare readonly headers: Header[];
  declare readonly body: Uint8Array;

  constructor(headers: Header[], body: Uint8Array) {
    this.headers = headers;
    this.body = body;
  }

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

  /**
   * Parses the body as a URL-encoded form, or throws a permanent failure. A repeated field has its last value. `T` is
   * not checked.
   */
  form<T = Record<string, string | undefined>>(): T {
    return Object.fromEntries(this.text().split("&").filter(Boolean).map(decodeField)) as T;
  }

  /** Leaves out the headers and the body, so that a flow that happens to return a response does not store it again. */
  toJSON(): object {
    return { ...this, headers: undefined, body: undefined };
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

function contentType(value: string): Header {
  return { name: "content-type", value: Uint8Array.from(value, (character) => character.charCodeAt(0)) };
}

const EMPTY = new Uint8Array();
const JSON_TYPE = contentType("application/json");
const FORM_TYPE = contentType("application/x-www-form-urlencoded");

/** @internal */
export function toPayload({ headers, json, form, body = "" }: Content): Payload {
  let all: Header[] = [];
  if (json !== undefined) {
    all = [JSON_TYPE];
    body = encodeJson(json);
  } else if (form !== undefined) {
    all = [FORM_TYPE];
    body = urlEncode(form);
  }
  if (typeof body === "string") body = body ? encode(body) : EMPTY;
  if (!(body instanceof Uint8Array)) throw new TypeError("`body` must be a string or bytes: use `json` for objects");
  if (headers !== undefined) {
    for (const key of Object.keys(headers)) {
      const name = key.toLowerCase();
      const position = all.findIndex((header) => header.name === name);
      all[position < 0 ? all.length : position] = { name, value: encode(headers[key]) };
    }
  }
  return new Payload(all, body);
}

type Writable<T> = { -readonly [Key in keyof T]: T[Key] };

/** @internal */
export function toRequest(method: string, path: string, options: RequestOptions): HttpRequest {
  const query = options.query ? urlEncode(options.query) : "";
  const request = toPayload(options) as Writable<HttpRequest>;
  request.method = method.toUpperCase();
  request.path = path.concat(query && (path.includes("?") ? "&" : "?") + query);
  return request;
}

/** @internal */
export function toResponse({ status, headers, body }: Pick<HttpResponse, "status" | "headers" | "body">): HttpResponse {
  const response = new Payload(headers, body) as Writable<HttpResponse>;
  response.status = status;
  return response;
}

function urlEncode(fields: Fields): string {
  const pairs = Object.entries(fields).flatMap(([name, values]) =>
    [values ?? []].flat().map((value) => `${encodeURIComponent(name)}=${encodeURIComponent(value)}`),
  );
  return pairs.join("&");
}

function decodeField(field: string): [string, string] {
  const [name, ...value] = field.replaceAll("+", " ").split("=");
  try {
    return [decodeURIComponent(name), decodeURIComponent(value.join("="))];
  } catch (error) {
    throw error instanceof URIError ? Failure.invalidInput("the body is not a URL-encoded form") : error;
  }
}
