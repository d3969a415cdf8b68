// Installs the globals that a pack sees. This module is evaluated before the author's code.

import clock from "host:clock";
import config from "host:config";
import log from "host:log";
import random from "host:random";

import { QueuedPromise, queueMicrotask } from "./promise.js";
import { provideSettings } from "./sdk/config.js";
import { virtualDate, virtualRandom } from "./sdk/virtual.js";

// Top-level code runs at build time, where the host's imports do not exist.
let building = true;

/** Connects the globals to the host. Called last before the snapshot is taken. */
export function finishBuilding() {
  building = false;
  provideSettings((name) => config.get(toText(name)) ?? undefined);
}

/** Converts a value to a string that can cross the component boundary. */
export const toText = (value) => String(value).toWellFormed();

const now = () => (building ? 0 : Number(clock.now()));
const buildRandom = virtualRandom();
Math.random = () => (building ? buildRandom() : Number(random.next() >> 11n) / 2 ** 53);

function inspect(value) {
  try {
    return typeof value === "object" && !(value instanceof Error) ? JSON.stringify(value) : String(value);
  } catch {
    return Object.prototype.toString.call(value);
  }
}

const console = {};
for (const level of ["trace", "debug", "info", "warn", "error"]) {
  console[level] = (...values) => void (building || log.write(level, toText(values.map(inspect).join(" "))));
}
console.log = console.info;

// Both conversions are chains of built-in functions, because the engine interprets loops.
class TextEncoder {
  encode(text = "") {
    return Uint8Array.fromBase64(btoa(unescape(encodeURIComponent(toText(text)))));
  }
}

class TextDecoder {
  constructor(label = "utf-8", options) {
    if (label !== "utf-8" && !/^utf-?8$/i.test(label)) throw new RangeError("only UTF-8 is supported");
    this.fatal = Boolean(options?.fatal);
  }

  decode(input, options) {
    if (options?.stream) throw new RangeError("streaming is not supported");
    const binary = atob(new Uint8Array(input?.buffer ?? input, input?.byteOffset, input?.byteLength).toBase64());
    let text = fromUtf8(binary);
    if (text === undefined && this.fatal) throw new TypeError("the data is not UTF-8");
    text ??= binary.replace(SEQUENCE, (sequence) => fromUtf8(sequence) ?? "\ufffd");
    return text[0] === "\ufeff" ? text.slice(1) : text;
  }
}

/** Matches a possibly incomplete multi-byte sequence, or a stray byte. */
const SEQUENCE = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{1,2}|[\xf0-\xf4][\x80-\xbf]{1,3}|[\x80-\xff]/g;

function fromUtf8(binary) {
  try {
    return decodeURIComponent(escape(binary));
  } catch (error) {
    if (!(error instanceof URIError)) throw error;
  }
}

const unavailable = (name, alternative) => () => {
  throw new Error(`${name} is not available in a pack: use ${alternative}`);
};

Object.assign(globalThis, {
  Date: (Date.prototype.constructor = virtualDate(now)),
  Promise: QueuedPromise,
  TextDecoder,
  TextEncoder,
  console,
  fetch: unavailable("fetch", "ctx.destination"),
  performance: { now, timeOrigin: 0 },
  queueMicrotask,
  self: globalThis,
  setTimeout: unavailable("setTimeout", "ctx.setTimer"),
});

// The built-in version returns one of the engine's promises, which would never settle.
Array.fromAsync = async (items, map = (item) => item) => {
  const results = [];
  for await (const item of items) results.push(await map(item, results.length));
  return results;
};
