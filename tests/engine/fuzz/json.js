// Generates and mutates JSON texts and values, and compares our fast paths with QuickJS's own code.
//
// Each case is checked twice. In this process, an argument that the standard ignores selects QuickJS's code (see
// sdk/engine/quickjs/patches/10-json.patch). The printed hash of all outcomes must match the unpatched engine's.

const CASES_PER_SEED = 25;

let state = 1;

/** Returns an integer from 0 to `limit - 1`. */
function below(limit) {
  state ^= state << 13;
  state ^= state >>> 17;
  state ^= state << 5;
  return (state >>> 0) % limit;
}

const oneIn = (count) => below(count) === 0;
const pick = (items) => items[below(items.length)];
const times = (count, create) => Array.from({ length: count }, create);

// Strings and keys

/** The neighbors of every boundary that the scanners test for. */
const SPECIAL_CHARACTERS = [
  ...'"\\/\b\f\n\r\t\0\x1f !#[]\x7f\x80\xa2\xdc\xe9\xff\u0100\u0122\u015c\u07ff\u0800\u2028\ud7ff\ue000\ufffd\uffff',
  ...["\ud800", "\udbff", "\udc00", "\udfff", "\u{10000}", "\u{1f600}", "\u{10ffff}"],
];

/** Keys that differ in one place only, that mean something to the engine, or that look like another's spelling. */
const KEYS = [
  ...["", "a", "b", "id", "ie", "name", "nama", "mame", "created_at", "created_by", "creates_at", "created_at_"],
  ...["__proto__", "constructor", "length", "toString", "toJSON", "rawJSON"],
  ...["0", "1", "7", "01", "-0", "-1", "1.5", "2147483647", "2147483648", "4294967294", "4294967295", "4294967296"],
  ...["a\\", 'a"', "\\n", "\n", "\xe9", "\xc3\xa9", "\u6261", "ab", "\u6261\u0100", "\ud800"],
];

const letters = (count) => String.fromCharCode(...times(count, () => 97 + below(26)));

function randomString() {
  let text = letters(below(oneIn(30) ? 700 : 20));
  while (oneIn(3)) text += pick(SPECIAL_CHARACTERS) + letters(below(oneIn(2) ? 2 : 18));
  return text;
}

const randomKey = () => (oneIn(3) ? pick(KEYS) : oneIn(2) ? pick(KEYS.slice(0, 12)) : randomString().slice(0, 30));

/** Returns keys that are often those of an earlier object, or nearly so, because the parser guesses them. */
function randomKeys(earlier) {
  const keys = earlier.length > 0 && !oneIn(3) ? [...pick(earlier)] : times(below(oneIn(25) ? 70 : 6), randomKey);
  if (oneIn(4)) keys.splice(below(keys.length + 1), below(2), ...times(below(2), randomKey));
  // One duplicate makes the parser decline the whole text.
  earlier.push(oneIn(30) ? keys : [...new Set(keys)]);
  return earlier.at(-1);
}

// Texts

const NUMBERS = `0 -0 -0.0 0e0 -0e-1 0.1 2147483647 2147483648 -2147483648 -2147483649 4294967296 999999999999999
  9007199254740991 9007199254740992 -9007199254740992 9007199254740993 18446744073709551616 18446744073709551617
  0.000000000000001 1e21 1E+2 1e-7 1e308 1e309 -1e999999999999999999999 5e-324 2e-324 1.7976931348623157e308
  -0.0000012345678901234567`.split(/\s+/);

/** What mutations insert. */
const FRAGMENTS = [
  ...'{}[]:,"\\/-+.eE019 \t\n\r\f\v\0\x1f\xa0\ufeff\ud800\'tfnux',
  ...["true", "null", "\\u", "\\u12", "\\ud800", "\\x41", "NaN", "Infinity", "//", '"a":1,', "[]", "{}"],
];

const digits = (count) => times(count, () => below(10)).join("");
const space = () => (oneIn(8) ? times(1 + below(3), () => pick(" \t\n\r")).join("") : "");

function numberText() {
  if (oneIn(4)) return pick(NUMBERS);
  const whole = oneIn(4) ? "0" : 1 + below(9) + digits(below(oneIn(2) ? 4 : 22));
  const fraction = oneIn(2) ? `.${digits(1 + below(18))}` : "";
  const exponent = oneIn(6) ? pick("eE") + pick(["", "+", "-"]) + digits(1 + below(3)) : "";
  return pick(["", "-"]) + whole + fraction + exponent;
}

const SHORT_ESCAPES = { '"': '"', "\\": "\\", "/": "/", "\b": "b", "\f": "f", "\n": "n", "\r": "r", "\t": "t" };

function escapeUnit(unit) {
  if (unit >= " " && unit !== '"' && unit !== "\\" && oneIn(2)) return unit;
  if (unit in SHORT_ESCAPES && !oneIn(4)) return `\\${SHORT_ESCAPES[unit]}`;
  const hex = unit.charCodeAt(0).toString(16).padStart(4, "0");
  return `\\u${oneIn(2) ? hex : hex.toUpperCase()}`;
}

const stringText = (string) => `"${string.replace(oneIn(20) ? /[^b-z]/g : /[^\w]/g, escapeUnit)}"`;

function randomText(depth, earlier) {
  const member = () => space() + randomText(depth - 1, earlier) + space();
  switch (below(depth > 0 ? 7 : 3)) {
    case 0:
      return stringText(randomString());
    case 1:
      return numberText();
    case 2:
      return pick(["true", "false", "null"]);
    case 3:
    case 4:
      return `[${space()}${times(below(depth === 1 && oneIn(8) ? 120 : 5), member)}]`;
    default:
      return `{${space()}${randomKeys(earlier).map((key) => `${space()}${stringText(key)}${space()}:${member()}`)}}`;
  }
}

/** Returns a list of records whose keys differ slightly from one to the next, so that the guesses are almost right. */
function recordsText() {
  const keys = times(1 + below(4), () => letters(1 + below(13)));
  function nextRecord() {
    const index = below(keys.length);
    const position = below(keys[index].length + 1);
    const change = below(5);
    if (change === 0) keys[index] = keys[index].slice(0, position) + letters(1) + keys[index].slice(position + 1);
    if (change === 1) keys[index] = keys[index].slice(0, position);
    if (change === 2) keys.push(letters(5));
    if (change === 3 && keys.length > 1) keys.pop();
    return `{${keys.map((key) => `"${key}":${oneIn(4) ? numberText() : "[1]"}`)}}`;
  }
  return `[${times(2 + below(4), nextRecord)}]`;
}

/** Nests a text to about the depth at which the fast paths decline. */
function nestText(text) {
  for (let levels = 58 + below(10); levels > 0; levels--) text = oneIn(2) ? `[${text}]` : `{"a":${text}}`;
  return text;
}

function mutate(text) {
  if (oneIn(6)) return text.slice(0, below(text.length + 1));
  const position = oneIn(8) ? text.length : below(text.length + 1);
  if (oneIn(3)) return text.slice(0, position) + text.slice(position).replace(/[[\]{}:,]/, pick("[]{}:,"));
  return text.slice(0, position) + (oneIn(4) ? "" : pick(FRAGMENTS)) + text.slice(position + below(2));
}

// Values

/** The calls of user code during the current operation. */
let calls = [];

function record(name, result) {
  calls.push(name);
  return result;
}

function toJSON(key) {
  return record(`toJSON ${key}`, "converted");
}

const hidden = (object, key, value) => Object.defineProperty(object, key, { value });
const getter = (object, key) => Object.defineProperty(object, key, { get: () => record("get", 1), enumerable: true });
const spy = (target) => new Proxy(target, { get: (_, key) => record(`trap ${String(key)}`, target[key]) });

class Point {
  #secret = 1;
  x = 2;
}

/** Each of these turns an array or an object into one that needs care. */
const TWISTS = [
  (value) => Object.assign(value, { toJSON }),
  (value) => hidden(value, "toJSON", toJSON),
  (value) => hidden(value, "hidden", 1),
  (value) => getter(value, "computed"),
  (value) => getter(value, "0"),
  (value) => getter(value, "toJSON"),
  (value) => Object.assign(value, { [Symbol("symbol")]: 1, [Symbol.for("global")]: 2, after: 3 }),
  (value) => Object.assign(value, { 4294967294: 1, 2147483648: 2, length: 3 }),
  (value) => Object.assign(value, { length: 9 }),
  (value) => Object.assign(value, { 0: [value] }),
  (value) => Object.assign(value, { cycle: value }),
  (value) => Object.setPrototypeOf(value, null),
  (value) => Object.setPrototypeOf(value, { toJSON }),
  (value) => Object.setPrototypeOf(value, { inherited: 1, 1: "inherited" }),
  (value) => Object.setPrototypeOf(value, Array.isArray(value) ? Object.prototype : Array.prototype),
  (value) => Object.setPrototypeOf(value, spy({})),
  (value) => (delete value[pick(Object.keys(value))], value),
  (value) => [value, value],
  Object.freeze,
  spy,
];

const ODD_VALUES = [
  ...[undefined, NaN, Infinity, -Infinity, 1n, 2n ** 70n, Symbol("value"), () => 1, new Date(0), new Point(), /a/],
  ...[new Map([[1, 2]]), new Uint8Array(2), new Error("a"), Object(1), Object("a"), Object(true), Object(1n), Math],
  ...[/(a)/.exec("a"), JSON.rawJSON("1e1000"), (function () { return arguments; })(1, 2)],
];

/** Returns a long concatenation or a part of it, which the engine represents as a rope or a slice. */
function composedString() {
  const rope = "x".repeat(9000) + pick(["", "\ud83d"]) + (pick(["", "\ude00", "\n"]) + randomString().padEnd(600));
  return oneIn(2) ? rope : rope.slice(7000 + below(9), 9000 + below(20));
}

/** One in `rarity` values is unusual. */
function randomValue(depth, rarity, earlier) {
  if (oneIn(rarity * 2)) return pick(ODD_VALUES);
  const member = () => randomValue(depth - 1, rarity, earlier);
  const twist = (value) => (oneIn(rarity) ? pick(TWISTS)(value) : value);
  switch (below(depth > 0 ? 7 : 3)) {
    case 0:
      return oneIn(200) ? composedString() : randomString();
    case 1:
      return Number(numberText()) % Number.MAX_VALUE || pick([0, -0]);
    case 2:
      return pick([true, false, null, undefined]);
    case 3:
    case 4:
      return twist(times(below(5), member));
    default: {
      // One index makes the writer decline the whole value.
      const keys = randomKeys(earlier).filter((key) => !/^\d|toJSON/.test(key) || oneIn(4));
      return twist(Object.fromEntries(keys.map((key) => [key, member()])));
    }
  }
}

function nestValue(value) {
  for (let levels = 58 + below(10); levels > 0; levels--) value = oneIn(2) ? [value] : { a: value };
  return value;
}

/** Calls `action` while a built-in prototype has been tampered with. */
function withPollution(action) {
  if (oneIn(4)) {
    Object.setPrototypeOf(Array.prototype, { toJSON });
    action();
    Object.setPrototypeOf(Array.prototype, Object.prototype);
    return;
  }
  const prototype = pick([Object.prototype, Array.prototype, String.prototype, BigInt.prototype]);
  const key = pick(["toJSON", "id"]);
  const descriptor = oneIn(2) ? { value: toJSON } : { get: () => record("get", toJSON), set: () => record("set") };
  Object.defineProperty(prototype, key, { ...descriptor, configurable: true });
  action();
  delete prototype[key];
}

// Comparison

/** Describes everything that can be observed of a parsed value, without using JSON. */
function describe(value) {
  if (typeof value === "string") return `${value.length}"${value}`;
  if (typeof value === "bigint") return `${value}n`;
  if (typeof value !== "object" || value === null) return Object.is(value, -0) ? "-0" : `${value}`;
  const isArray = Array.isArray(value);
  const isOrdinary = Object.getPrototypeOf(value) === (isArray ? Array : Object).prototype;
  const properties = Reflect.ownKeys(value).map((key) => {
    const { value: member, writable, enumerable, configurable } = Object.getOwnPropertyDescriptor(value, key);
    return `${describe(key)} ${+writable}${+enumerable}${+configurable} ${describe(member)}`;
  });
  return `(${isArray} ${isOrdinary} ${Object.isExtensible(value)} ${properties})`;
}

/** Changes some objects within `value`. That would also change others, if they shared their shapes wrongly. */
function disturb(value) {
  if (typeof value !== "object" || value === null) return value;
  const keys = Object.keys(value);
  for (const key of keys) disturb(value[key]);
  const key = pick(keys) ?? "a";
  const change = below(8);
  if (change === 0) delete value[key];
  if (change === 1) Object.defineProperty(value, key, { enumerable: false });
  if (change === 2) for (let count = below(12); count >= 0; count--) value[keys.length + count] = count;
  if (change === 3) value.added = 1;
  if (change === 4) Object.freeze(value);
  return value;
}

function outcomeOf(action) {
  calls = [];
  try {
    return `${describe(action())} ${calls}`;
  } catch (error) {
    return `${error.name}: ${error.message} ${calls}`;
  }
}

function expectSame(subject, actual, expected) {
  if (actual !== expected) throw new Error(`${subject}\n  gives ${actual}\n  instead of ${expected}`);
}

let hash = 0;

function compare(subject, fast, standard) {
  // Both make the same random choices.
  const start = state;
  const actual = outcomeOf(fast);
  state = start;
  const expected = outcomeOf(standard);
  expectSame(subject, actual, expected);
  for (let index = 0; index < actual.length; index++) hash = (Math.imul(hash, 31) + actual.charCodeAt(index)) | 0;
}

function checkText(text) {
  const use = oneIn(3) ? disturb : (value) => value;
  compare(`parsing ${text}`, () => use(JSON.parse(text)), () => use(JSON.parse(text, null)));
  if (oneIn(3)) checkDecoding(text);
}

function checkValue(value) {
  compare("stringifying", () => JSON.stringify(value), () => JSON.stringify(value, {}));
  checkEncoding(value);
}

// The SDK's shortcuts from and to bytes. They may always decline, and the unpatched engine lacks them.

const toUtf8 = (text) => Uint8Array.from(unescape(encodeURIComponent(text)), (byte) => byte.charCodeAt(0));
/** Throws unless the bytes are valid. */
const fromUtf8 = (bytes) => decodeURIComponent(bytes.toHex().replace(/../g, "%$&"));

const INVALID_UTF8 = ["80", "c0af", "c3", "e09fbf", "e282", "eda080", "edb080", "f08fbfbf", "f4908080", "ff"];

function keepLargeInteger(_, value, { source }) {
  return typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(source) ? BigInt(source) : value;
}

function checkDecoding(text) {
  const valid = toUtf8(text.toWellFormed()).toHex();
  const position = 2 * below(valid.length / 2 + 1);
  const damage = oneIn(4) ? pick(INVALID_UTF8) : "";
  const bytes = Uint8Array.fromHex(valid.slice(0, position) + damage + valid.slice(position));
  const value = globalThis.decodePlainJson?.(bytes);
  if (value === undefined) return;
  const expected = outcomeOf(() => JSON.parse(fromUtf8(bytes), keepLargeInteger));
  expectSame(`decoding ${bytes.toHex()}`, outcomeOf(() => value), expected);
}

/** A replacer that throws if JSON would lose or convert a value. */
function requirePlain(key, value) {
  const isObject = typeof value === "object" && value !== null && !Array.isArray(value);
  const isInstance = isObject && ![Object.prototype, null].includes(Object.getPrototypeOf(value));
  const isLost = typeof value === "number" ? !isFinite(value) : ["function", "symbol"].includes(typeof value);
  if (isInstance || isLost || value !== this[key]) throw new Error(`${key} is not plain`);
  return value;
}

function checkEncoding(value) {
  calls = [];
  const bytes = globalThis.encodePlainJson?.(value);
  expectSame("the calls while encoding", `${calls}`, "");
  if (bytes === undefined) return;
  expectSame("encoding", outcomeOf(() => fromUtf8(bytes)), outcomeOf(() => JSON.stringify(value, requirePlain)));
}

/** These are in the snapshot, so later cases meet frozen keys, shapes and values. */
const FROZEN_KEYS = [];
const FROZEN_VALUES = times(20, () => randomValue(3, 50, FROZEN_KEYS));

function fuzz(seed) {
  state = Math.imul(seed, 0x9e3779b1) | 1;
  hash = 0;
  for (let count = 0; count < CASES_PER_SEED; count++) {
    const earlier = times(below(3), () => pick(FROZEN_KEYS));
    const text = space() + randomText(below(4), earlier) + space();
    const value = oneIn(20) ? pick(FROZEN_VALUES) : randomValue(below(4), pick([2, 8, 1000]), earlier);
    checkText(oneIn(30) ? nestText(text) : text);
    checkText(mutate(text));
    checkText(oneIn(2) ? recordsText() : mutate(recordsText()));
    // A mutation of a short text more often hits a number or an escape.
    for (let tries = 0; tries < 4; tries++) checkText(mutate(randomText(0, earlier)));
    checkValue(oneIn(30) ? nestValue(value) : value);
    if (oneIn(10)) withPollution(() => (checkText(text), checkValue(value)));
  }
  print(hash);
}
