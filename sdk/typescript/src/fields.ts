// Encodes and decodes queries and URL-encoded forms, for the `query` and `form` of requests and events.

import { Failure } from "./failure.js";
import { toScalar, toText } from "./text.js";

/**
 * Fields to URL-encode. `undefined` and `null` are omitted, and a `Date` is written as in JSON.
 *
 * An array of scalars repeats its name. Anything else that is nested gets brackets: `metadata[order]=7`,
 * `items[0][price]=9`.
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

/** @internal */
export function urlEncode(fields: Fields): string {
  const pairs: string[] = [];
  for (const [name, value] of entriesOf(fields)) {
    const isList = Array.isArray(value) && !value.some(isNested);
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
export function urlDecode(text: string, decode: (component: string) => string): [string, string][] {
  const decodeField = (field: string): [string, string] => {
    const [name, ...value] = field.replaceAll("+", " ").split("=");
    return [decode(name), decode(value.join("="))];
  };
  return text.split("&").filter(Boolean).map(decodeField);
}
