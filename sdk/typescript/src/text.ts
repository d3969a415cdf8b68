// Converts between bytes, text and JSON, for everything that a flow exchanges with the host.
//
// No value may change silently: large integers become a `BigInt`, and a value that JSON cannot hold is refused. The
// shortcuts save *fuel*, the host's measure of a pack's computation.

import { Failure } from "./failure.js";

/** The standard function. The runtime replaces the global one with a version that calls this module. */
const { stringify } = JSON;
const { getPrototypeOf, prototype: PLAIN } = Object;
const { isArray } = Array;

interface Decoded {
  /** The standard name of the charset. */
  encoding: string;
  text: string;
  /** Whether invalid bytes have become U+FFFD. */
  isLossy: boolean;
}

/**
 * The functions that a pack replaces with the host's or the engine's. These versions serve Node.js.
 *
 * @internal
 */
export const codec = {
  encode: (text: string): Uint8Array => new TextEncoder().encode(text),
  decode: (bytes: Uint8Array): string => new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes),

  /** Returns `null` if the label is unknown. */
  decodeText(label: string, bytes: Uint8Array): Decoded | null {
    const decode = (fatal: boolean): Decoded => {
      const decoder = new TextDecoder(label, { fatal, ignoreBOM: true });
      return { encoding: decoder.encoding, text: decoder.decode(bytes), isLossy: !fatal };
    };
    try {
      return decode(true);
    } catch (error) {
      return error instanceof RangeError ? null : decode(false);
    }
  },

  /** A shortcut for {@link encodeJson}. Returns `undefined` if JSON might lose a part of the value. */
  encodePlainJson: (_value: unknown): Uint8Array | undefined => undefined,

  /** A shortcut for {@link parseJson} of UTF-8. Returns `undefined` if the document is invalid or unusual. */
  decodePlainJson: (_bytes: Uint8Array): unknown => undefined,

  /** Sets memory aside, with which the runtime can name the flow's line if decoding a body takes all the rest. */
  reserveForReport(): void {},

  /** Returns 32 hex digits that identify `bytes`. Only a pack's version resists an attacker. */
  fingerprint(bytes: Uint8Array): string {
    const hash = bytes.reduce((hash, byte) => Math.imul(hash ^ byte, 16_777_619) >>> 0, 2_166_136_261);
    return hash.toString(16).padStart(32, "0");
  },
};

/**
 * Converts a value to a string that can cross the component boundary.
 *
 * @internal
 */
export const toText = (value: unknown): string => String(value).toWellFormed();
/** @internal */
export const encode = (text: string): Uint8Array => codec.encode(toText(text));

const withoutMark = (text: string) => (text[0] === "\ufeff" ? text.slice(1) : text);

/** @internal */
export const decode = (bytes: Uint8Array): string => withoutMark(codec.decode(bytes));

/**
 * Whatever knows the content type of a body. Looking it up takes time, and is rarely necessary.
 *
 * @internal
 */
export interface Labelled {
  declaredType(): string | undefined;
}

/** A smaller body is unlikely to be what exhausts the memory. */
const LARGE_BYTES_MIN = 65_536;

/** Scanning a longer body takes more fuel than looking up its content type. */
const SCANNED_BYTES_MAX = 4_096;

/** UTF-16 and ISO-2022-JP can be valid UTF-8 too, but then have NUL or ESC. */
const hasNulOrEscape = (bytes: Uint8Array) => bytes.includes(0) || bytes.includes(0x1b);

const onlyResemblesUtf8 = (charset: string, bytes: Uint8Array) =>
  (/^utf-16/i.test(charset) && bytes.includes(0)) || (/^iso-2022/i.test(charset) && bytes.includes(0x1b));

/** Returns the charset that a body's byte order mark or else its content type names. A mark of UTF-8 needs none. */
function charsetOf(bytes: Uint8Array, source: Labelled | undefined): string | undefined {
  if (bytes[0] === 0xef && bytes[1] === 0xbb && bytes[2] === 0xbf) return undefined;
  const marked = { 0xfeff: "utf-16be", 0xfffe: "utf-16le" }[(bytes[0] << 8) | bytes[1]];
  return marked ?? /;\s*charset\s*=\s*"?([^\s";]+)/i.exec(source?.declaredType() ?? "")?.[1];
}

const NAME_CHARSET =
  "have the sender name the charset in the content type, as in `charset=windows-1252`, or decode the bytes yourself";

const undecodable = (encoding: string, subject: string) =>
  Failure.invalidInput(`invalid ${encoding} in the ${subject}: ${NAME_CHARSET}`);

/**
 * Decodes a body, by the rules of sdk/rust/src/decode.rs. Valid UTF-8 is taken as such, because servers often mislabel
 * it. Otherwise its byte order mark applies, or else its declared charset.
 *
 * Invalid bytes throw a failure about `label`. Without one they become U+FFFD, as the web's own APIs require.
 *
 * @internal
 */
export function decodeBody(bytes: Uint8Array, source?: Labelled, label?: string): string {
  if (bytes.length >= LARGE_BYTES_MIN) codec.reserveForReport();
  const { text, isLossy } = codec.decodeText("utf-8", bytes)!;
  if (!isLossy && bytes.length <= SCANNED_BYTES_MAX && !hasNulOrEscape(bytes)) return withoutMark(text);
  const charset = charsetOf(bytes, source);
  if (!isLossy && !(charset && onlyResemblesUtf8(charset, bytes))) return withoutMark(text);
  const decoded = charset ? codec.decodeText(charset, bytes) : undefined;
  if (label && !decoded) throw undecodable("UTF-8", charset ? `${label}, whose charset is unknown` : label);
  if (label && decoded?.isLossy) throw undecodable(decoded.encoding, label);
  return withoutMark(decoded?.text ?? text);
}

/** A reviver that restores the integers which a number may have rounded. */
const reviveInteger = (_key: string, value: unknown, { source }: { source?: string }): unknown =>
  typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER && /^-?\d+$/.test(source!)
    ? BigInt(source!)
    : value;

/** Like `JSON.parse`, but an integer that a number cannot hold exactly becomes a `BigInt`. `T` is not checked. */
export function parseJson<T = unknown>(text: string): T {
  return (/\d{16}/.test(text) ? JSON.parse(text, reviveInteger) : JSON.parse(text)) as T;
}

/** Like `JSON.stringify`, but writes a `BigInt` as a number. */
export function stringifyJson(value: unknown, space?: string | number): string | undefined {
  try {
    return stringify(value, null, space);
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
  }
  return stringify(value, (_, item) => (typeof item === "bigint" ? JSON.rawJSON(`${item}`) : item), space);
}

/**
 * Encodes a value that leaves the flow, or throws if JSON would lose a part of it. `label` begins that part's path.
 *
 * @internal
 */
export function encodeJson(value: unknown, label = "value"): Uint8Array {
  const plain = codec.encodePlainJson(value);
  if (plain) return plain;
  let text: string | undefined;
  isSuspect = false;
  try {
    text = stringify(value, screen);
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    // The value has a `BigInt`, or else a cycle, on which this throws again.
    text = stringifyJson(value);
    isSuspect = true;
  }
  const loss = isSuspect && findLoss(value);
  if (loss) throw Failure.reject(`\`${label}${loss.path}\` is ${loss.found}, which JSON cannot hold: ${loss.remedy}`);
  return codec.encode(text ?? "null");
}

/** Whether {@link screen} has seen anything but plain data. */
let isSuspect = false;

/** A replacer that changes nothing. It takes much less fuel than {@link findLoss}, which few values need. */
function screen(this: any, key: string, value: any): unknown {
  if (typeof value === "string" || typeof value === "boolean" || value === undefined) return value;
  // Only a finite number less itself is 0.
  if (typeof value === "number") isSuspect ||= value - value !== 0;
  else isSuspect ||= value !== this[key] || (value !== null && getPrototypeOf(value) !== PLAIN && !isArray(value));
  return value;
}

interface Loss {
  path: string;
  found: string;
  remedy: string;
}

const lost = (found: string, remedy: string): Loss => ({ path: "", found, remedy });

/** Finds a part of `value` that JSON would leave out, or turn into something else. `undefined` counts as absent. */
function findLoss(value: any): Loss | undefined {
  if (typeof value !== "object") {
    if (typeof value === "number") return isFinite(value) ? undefined : lost(`${value}`, "use a string or null");
    const isCode = typeof value === "function" || typeof value === "symbol";
    return isCode ? lost(`a ${typeof value}`, "remove it") : undefined;
  }
  if (value === null) return undefined;
  if (typeof value.toJSON === "function") {
    if (value instanceof Date) return isFinite(value.getTime()) ? undefined : lost("an invalid Date", "use null");
    if (!ArrayBuffer.isView(value)) return undefined;
  }
  const isList = isArray(value);
  const loss = isList || getPrototypeOf(value) === PLAIN ? undefined : findLossOfInstance(value);
  if (loss) return loss;
  const items = isList ? value : Object.values(value);
  for (let index = 0; index < items.length; index++) {
    const loss = findLoss(items[index]);
    if (!loss) continue;
    return { ...loss, path: (isList ? `[${index}]` : `.${Object.keys(value)[index].slice(0, 40)}`) + loss.path };
  }
  return undefined;
}

function findLossOfInstance(value: any): Loss | undefined {
  if (value instanceof Map) return lost("a Map", "convert it with `Object.fromEntries`");
  if (value instanceof Set) return lost("a Set", "convert it with `Array.from`");
  if (ArrayBuffer.isView(value) || value instanceof ArrayBuffer) return lost("binary", "encode it, as in base64");
  if (typeof value.then === "function") return lost("a promise", "await it");
  const name = getPrototypeOf(value)?.constructor?.name ?? "Object";
  if (name === "Object" || Object.keys(value).length > 0) return undefined;
  return lost(`an instance of ${name} without public fields`, "copy what you need into an object, or add `toJSON`");
}

/**
 * Decodes a body like {@link decodeBody}, and parses it like {@link parseJson}.
 *
 * @internal
 */
export function parseBody(bytes: Uint8Array, source?: Labelled, label?: string): unknown {
  if (bytes.length >= LARGE_BYTES_MIN) codec.reserveForReport();
  const plain = codec.decodePlainJson(bytes);
  return plain === undefined ? parseJson(decodeBody(bytes, source, label)) : plain;
}

/** @internal */
export function decodeJson<T>(bytes: Uint8Array, label: string, source?: Labelled): T {
  try {
    return parseBody(bytes, source, label) as T;
  } catch (error) {
    // The parser's message may quote the input.
    throw error instanceof SyntaxError ? Failure.invalidInput(`the ${label} is not JSON`) : error;
  }
}

/**
 * Converts a key, a header or a field to text. It must never become `undefined` or `[object Object]`.
 *
 * @internal
 */
export function toScalar(value: unknown, label: string): string {
  if (typeof value === "string") return value.toWellFormed();
  if (Number.isFinite(value) || typeof value === "bigint" || typeof value === "boolean") return String(value);
  const found = typeof value === "number" || value == null ? value : `of type ${typeof value}`;
  throw Failure.reject(`${label} must be a string or a finite number, but is ${found}`);
}

/** Identifies an object. IDs above 2^53 are a `BigInt` in the SDK's JSON. */
export type Key = string | number | bigint;

/**
 * A missing, rounded or cut field of the event must not become a key that unrelated runs would share.
 *
 * @internal
 */
export function toKey(key: unknown): string {
  if (typeof key === "number" && Number.isInteger(key) && !Number.isSafeInteger(key)) {
    throw Failure.reject("a key above 2^53 may have been rounded: pass a string or a BigInt");
  }
  if (typeof key !== "string") return toScalar(key, "a key");
  if (key.isWellFormed()) return key;
  throw Failure.reject("a key has half of a surrogate pair: cut text between characters, or call `toWellFormed`");
}

/** The number of arguments that every engine accepts in one call. */
const ARGUMENTS_MAX = 8_192;

/**
 * Returns a string with one character for each byte.
 *
 * @internal
 */
export function decodeLatin1(bytes: Uint8Array): string {
  if (bytes.length <= ARGUMENTS_MAX) return Reflect.apply(String.fromCharCode, null, bytes);
  let text = "";
  for (let start = 0; start < bytes.length; start += ARGUMENTS_MAX) {
    text += decodeLatin1(bytes.subarray(start, start + ARGUMENTS_MAX));
  }
  return text;
}

/** @internal */
export const encodeLatin1 = (text: string): Uint8Array => Uint8Array.from(text, (character) => character.charCodeAt(0));
