// `Headers`. Those of a response are decoded only if the flow looks at them.

import type { Header } from "./payload.js";
import { codec, decodeLatin1, encodeLatin1 } from "./text.js";

const NAME = /^[\w!#$%&'*+.^`|~-]+$/;
/** A value that needs no trimming. Nearly all are. */
const PLAIN_VALUE = /^(?! )[ -~]*(?<! )$/;
/** A regular expression takes 300 units of fuel per character, so other checks are cheaper for longer values. */
const SHORT_VALUE_MAX = 32;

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
  const text = `${name}`;
  if (!NAME.test(text)) throw new TypeError("a header name is invalid");
  return text.toLowerCase();
}

function isPlainAscii(text: string): boolean {
  if (text.includes("\n") || text.includes("\r") || text.includes("\0")) return false;
  return text.trim() === text && codec.encode(text).length === text.length;
}

function toValue(value: unknown, name: string): string {
  const text = `${value}`;
  if (text.length <= SHORT_VALUE_MAX ? PLAIN_VALUE.test(text) : isPlainAscii(text)) return text;
  const trimmed = text.replace(/^[\t\n\r ]+|[\t\n\r ]+$/g, "");
  if (/[\0\r\n\u0100-\uffff]/.test(trimmed)) {
    throw new TypeError(`the header \`${name}\` has a line break, a NUL or a character outside Latin-1`);
  }
  return trimmed;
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
    } else if (typeof init !== "object" || init === null) {
      throw new TypeError("headers must be an object or a list of pairs");
    } else if (Symbol.iterator in init) {
      for (const pair of init as Iterable<Iterable<unknown>>) {
        const items = typeof pair === "object" ? [...pair] : [];
        if (items.length !== 2) throw new TypeError("each header must be a pair of a name and a value");
        this.append(items[0], items[1]);
      }
    } else {
      for (const name of Object.keys(init)) this.append(name, (init as Record<string, unknown>)[name]);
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
    this.#values.set(name, earlier === undefined ? value : `${earlier}${name === "cookie" ? ";" : ","} ${value}`);
    if (name === "set-cookie") (this.#cookies ??= []).push(value);
  }
}
