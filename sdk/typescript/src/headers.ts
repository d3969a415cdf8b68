// The global `Headers`, and the conversion of headers to and from the host's list of names and bytes.
//
// Those of a response are decoded only if the flow looks at them. The shortcuts here save *fuel*, the host's measure of
// a pack's computation, on every `fetch`.

import type { Header } from "./payload.js";
import { codec, decodeLatin1, encodeLatin1 } from "./text.js";

const NAME = /^[\w!#$%&'*+.^`|~-]+$/;

/** Names that need no check, with their lowercase forms. A regular expression takes 300 units of fuel per character. */
const COMMON_NAMES = new Map<unknown, string>();
for (const name of ["Accept", "Authorization", "Content-Length", "Content-Type", "Idempotency-Key", "User-Agent"]) {
  const lowercase = name.toLowerCase();
  COMMON_NAMES.set(name, lowercase).set(lowercase, lowercase);
}

const JSON_TYPE = "application/json";
const JSON_TYPE_BYTES = encodeLatin1(JSON_TYPE);

/** Headers that describe the connection or the coding of the response, which are the host's business. */
const DROPPED = new Set([
  "accept-encoding",
  "connection",
  "content-length",
  "expect",
  "host",
  "http2-settings",
  "keep-alive",
  "proxy-authorization",
  "proxy-connection",
  "te",
  "trailer",
  "transfer-encoding",
  "upgrade",
]);

function toName(name: unknown): string {
  const common = COMMON_NAMES.get(name);
  if (common) return common;
  const text = `${name}`;
  if (!NAME.test(text)) throw new TypeError("a header name is invalid");
  return text.toLowerCase();
}

/** Returns the bytes of a value that is valid, in ASCII and needs no trimming. Nearly all are. */
function encodePlainValue(text: string): Uint8Array | undefined {
  if (text === JSON_TYPE) return JSON_TYPE_BYTES;
  if (text.includes("\n") || text.includes("\r") || text.includes("\0")) return undefined;
  if (text.trim().length !== text.length) return undefined;
  const bytes = codec.encode(text);
  return bytes.length === text.length ? bytes : undefined;
}

function toValue(value: unknown, name: string): string {
  const text = `${value}`;
  if (encodePlainValue(text)) return text;
  const trimmed = text.replace(/^[\t\n\r ]+|[\t\n\r ]+$/g, "");
  if (/[\0\r\n\u0100-\uffff]/.test(trimmed)) {
    throw new TypeError(`the header \`${name}\` has a line break, a NUL or a character outside Latin-1`);
  }
  return trimmed;
}

const join = (name: string, earlier: string, value: string) => `${earlier}${name === "cookie" ? ";" : ","} ${value}`;

/** Calls `append` for each header of an object or a list of pairs. `target` is an argument to save a closure. */
function appendAll<T>(init: any, target: T, append: (target: T, name: unknown, value: unknown) => void): void {
  if (typeof init !== "object" || init === null) throw new TypeError("headers must be an object or a list of pairs");
  if (Symbol.iterator in init) {
    for (const pair of init) {
      const items = typeof pair === "object" ? [...pair] : [];
      if (items.length !== 2) throw new TypeError("each header must be a pair of a name and a value");
      append(target, items[0], items[1]);
    }
  } else {
    const names = Object.keys(init);
    for (let index = 0; index < names.length; index++) append(target, names[index], init[names[index]]);
  }
}

const appendToHeaders = (headers: FetchHeaders, name: unknown, value: unknown) => headers.append(name, value);

function appendToList(list: Header[], key: unknown, value: unknown): void {
  const name = toName(key);
  const text = `${value}`;
  const bytes = encodePlainValue(text) ?? encodeLatin1(toValue(text, name));
  const earlier = list.length > 0 && findHeader(list, name);
  if (earlier) earlier.value = encodeLatin1(join(name, decodeLatin1(earlier.value), decodeLatin1(bytes)));
  else if (!DROPPED.has(name)) list.push({ name, value: bytes });
}

/** @internal */
export function findHeader(list: Header[], name: string): Header | undefined {
  for (let index = 0; index < list.length; index++) if (list[index].name === name) return list[index];
  return undefined;
}

/**
 * Returns the headers to send for the `headers` of a request, without creating a `Headers`.
 *
 * @internal
 */
export function toHostHeaders(init: unknown): Header[] {
  if (init instanceof FetchHeaders) return FetchHeaders.toHost(init);
  const list: Header[] = [];
  if (init !== undefined) appendAll(init, list, appendToList);
  return list;
}

/** @internal */
export class FetchHeaders {
  /** The values of each name, joined by commas. */
  #values = new Map<string, string>();
  /** Cookies may contain commas. */
  #cookies: string[] | undefined;
  #isImmutable = false;

  constructor(init?: unknown) {
    if (init === undefined) return;
    if (init instanceof FetchHeaders) {
      this.#values = new Map(init.#values);
      this.#cookies = init.#cookies?.slice();
    } else {
      appendAll(init, this, appendToHeaders);
    }
  }

  /** Returns the immutable headers of a response. */
  static fromHost(list: Header[]): FetchHeaders {
    const headers = new FetchHeaders();
    for (const { name, value } of list) headers.#add(name, decodeLatin1(value));
    headers.#isImmutable = true;
    return headers;
  }

  /** Returns the headers to send. */
  static toHost(headers: FetchHeaders): Header[] {
    const list: Header[] = [];
    headers.#values.forEach((text, name) => {
      if (DROPPED.has(name)) return;
      const value = codec.encode(text);
      list.push({ name, value: value.length === text.length ? value : encodeLatin1(text) });
    });
    return list;
  }

  append(name: unknown, value: unknown): void {
    const key = this.#toMutableName(name);
    this.#add(key, toValue(value, key));
  }

  set(name: unknown, value: unknown): void {
    const key = this.#toMutableName(name);
    const text = toValue(value, key);
    this.#values.set(key, text);
    if (key === "set-cookie") this.#cookies = [text];
  }

  delete(name: unknown): void {
    const key = this.#toMutableName(name);
    this.#values.delete(key);
    if (key === "set-cookie") this.#cookies = undefined;
  }

  get(name: unknown): string | null {
    return this.#values.get(name as string) ?? this.#values.get(toName(name)) ?? null;
  }

  has(name: unknown): boolean {
    return this.get(name) !== null;
  }

  getSetCookie(): string[] {
    return this.#cookies?.slice() ?? [];
  }

  entries(): IterableIterator<[string, string]> {
    const entries: [string, string][] = [];
    for (const name of [...this.#values.keys()].sort()) {
      if (name === "set-cookie") for (const cookie of this.#cookies!) entries.push([name, cookie]);
      else entries.push([name, this.#values.get(name)!]);
    }
    return entries.values();
  }

  keys(): IterableIterator<string> {
    return Array.from(this, ([name]) => name).values();
  }

  values(): IterableIterator<string> {
    return Array.from(this, ([, value]) => value).values();
  }

  forEach(callback: (value: string, name: string, headers: this) => void, receiver?: unknown): void {
    for (const [name, value] of this) callback.call(receiver, value, name, this);
  }

  [Symbol.iterator](): IterableIterator<[string, string]> {
    return this.entries();
  }

  get [Symbol.toStringTag](): string {
    return "Headers";
  }

  #toMutableName(name: unknown): string {
    if (this.#isImmutable) throw new TypeError("the headers of this response are immutable");
    return toName(name);
  }

  #add(name: string, value: string): void {
    const earlier = this.#values.get(name);
    this.#values.set(name, earlier === undefined ? value : join(name, earlier, value));
    if (name === "set-cookie") (this.#cookies ??= []).push(value);
  }
}
