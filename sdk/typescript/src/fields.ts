// Encodes and decodes queries and URL-encoded forms, for the `query` and `form` of requests and events.

import { Failure } from "./failure.js";
import { type Labelled, codec, decodeBody, decodeLatin1, encodeLatin1, toScalar, toText } from "./text.js";

/**
 * Fields to URL-encode. `undefined` and `null` are omitted, and a `Date` is written as in JSON.
 *
 * An array of scalars repeats its name, to which the host adds `[]` for an API such as Stripe. Anything else that is
 * nested gets brackets: `metadata[order]=7`, `items[0][price]=9`.
 */
export type Fields = Record<string, unknown> | object;

/**
 * Returns the names and values of an object, or of pairs such as a `Map`, `Headers` or `URLSearchParams`.
 *
 * @internal
 */
export function entriesOf(source: object): [string, unknown][] {
  if (typeof source !== "object") throw Failure.reject(`headers and fields must be an object, not a ${typeof source}`);
  return Symbol.iterator in source ? Array.from(source as Iterable<[string, unknown]>) : Object.entries(source);
}

/**
 * Adds the encoded name of each array of scalars to `lists`, after `prefix`, unless it has brackets of its own.
 *
 * @internal
 */
export function urlEncode(fields: Fields, lists?: string[], prefix = ""): string {
  const pairs: string[] = [];
  for (const [name, value] of entriesOf(fields)) {
    const isList = Array.isArray(value) && !value.some(isNested);
    if (isList && !`${name}`.endsWith("]")) lists?.push(prefix + encodeURIComponent(toText(name)));
    if (isList) for (const item of value) addField(pairs, name, item);
    else if (value != null) addField(pairs, name, value);
  }
  return pairs.join("&");
}

const isNested = (value: any) => typeof value === "object" && value !== null && typeof value.toJSON !== "function";

function addField(pairs: string[], name: string, value: any): void {
  if (Array.isArray(value)) {
    value.forEach((item, index) => addField(pairs, `${name}[${index}]`, item));
  } else if (isNested(value) && Object.prototype.toString.call(value) === "[object Object]") {
    for (const [key, item] of Object.entries(value)) if (item != null) addField(pairs, `${name}[${key}]`, item);
  } else {
    // Nested names may come from a payload.
    const text = toScalar(value?.toJSON ? value.toJSON() : value, "each field of a form or query");
    pairs.push(`${encodeURIComponent(toText(name))}=${encodeURIComponent(text)}`);
  }
}

/** @internal */
export type Field = [name: string, value: string];

/** @internal */
export function urlDecode(text: string, decode: (component: string) => string): Field[] {
  const decodeField = (field: string): Field => {
    const [name, ...value] = field.replaceAll("+", " ").split("=");
    return [decode(name), decode(value.join("="))];
  };
  return text.split("&").filter(Boolean).map(decodeField);
}

/**
 * Parses a form or a query. As for a route's keys, what is not UTF-8 is in the charset of `contentType`, or else in the
 * one that the field `_charset_` or `charset` names.
 *
 * @internal
 */
export function parseFields(bytes: Uint8Array, contentType: string, label: "body" | "query"): Field[] {
  let type = /;\s*charset\s*=/i.test(contentType) ? contentType : undefined;
  const source: Labelled = { declaredType: () => (type ??= `;charset=${namedCharset(bytes)}`) };
  const decode = (bytes: Uint8Array) => {
    const text = decodeBody(bytes, source);
    if (!text.includes("\ufffd") || !codec.decodeText("utf-8", bytes)!.isLossy) return text;
    const remedy = `have the sender add a field \`charset\`${label === "body" ? ", or one in the content type" : ""}`;
    throw Failure.invalidInput(`the ${label} is neither UTF-8 nor in a charset that it names: ${remedy}`);
  };
  return urlDecode(decode(bytes), (component) => {
    try {
      const text = decodeURIComponent(component);
      // A byte order mark is dropped. With NUL or ESC, the text may only resemble UTF-8.
      const isPlain = text[0] !== "\ufeff" && !text.includes("\0") && !text.includes("\x1b");
      return isPlain ? text : decode(codec.encode(text));
    } catch (error) {
      if (!(error instanceof URIError)) throw error;
    }
    // A malformed escape, or an unescaped character outside ASCII.
    if (/%(?![\da-f]{2})|[^\0-\x7f]/i.test(component)) throw Failure.invalidInput(`the ${label} is not URL-encoded`);
    return decode(encodeLatin1(unescape(component)));
  });
}

function namedCharset(bytes: Uint8Array): string {
  const text = `&${decodeLatin1(bytes)}`;
  return unescape((/&_charset_=([^&]*)/.exec(text) ?? /&charset=([^&]*)/.exec(text))?.[1] ?? "");
}

/** @internal */
export const valuesOf = (fields: Field[], name: string): string[] =>
  fields.filter((field) => field[0] === name).map((field) => field[1]);

/**
 * Returns the last value of each field, and warns in the run's log if that leaves any out.
 *
 * @internal
 */
export function lastValues(fields: Field[], method: "form" | "query"): Record<string, string> {
  const names = new Set<string>();
  const repeated = fields.find(([name]) => names.size === names.add(name).size);
  if (repeated) {
    const remedy = `read all with \`${method}Values\``;
    console.warn(`the ${method} repeats \`${repeated[0].slice(0, 40)}\`, and only its last value is kept: ${remedy}`);
  }
  return Object.fromEntries(fields);
}
