// Installs the globals that a pack sees. This module is evaluated before the author's code.

import clock from "host:clock";
import config from "host:config";
import log from "host:log";
import random from "host:random";
import stepHost from "host:steps";
import utf8 from "host:utf8";

import { QueuedPromise, queueMicrotask, runAsync } from "./promise.js";
import { provideSettings } from "./sdk/config.js";
import { Steps, observedRaces } from "./sdk/step.js";
import { virtualDate, virtualRandom } from "./sdk/virtual.js";

// Top-level code runs at build time, where the host's imports do not exist.
let building = true;

/** Connects the globals to the host. Called last before the snapshot is taken. */
export function finishBuilding() {
  building = false;
  provideSettings((name) => config.get(toText(name)) ?? undefined);
}

/** The steps of the flow. An instance runs only one. */
export const steps = new Steps(stepHost);
Object.assign(QueuedPromise, observedRaces(() => steps.raceDecided()));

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

// The engine has no UTF-8 codec. Its URI functions can stand in for the host's, but cost 800 units of fuel per byte.
class TextEncoder {
  encode(text = "") {
    if (!building) return utf8.encode(toText(text));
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
    const bytes =
      input instanceof Uint8Array
        ? input
        : new Uint8Array(input?.buffer ?? input, input?.byteOffset, input?.byteLength);
    const text = building || this.fatal ? decodeStrictly(bytes) : utf8.decode(bytes);
    return text[0] === "\ufeff" ? text.slice(1) : text;
  }
}

function decodeStrictly(bytes) {
  try {
    return decodeURIComponent(escape(atob(bytes.toBase64())));
  } catch (error) {
    throw error instanceof URIError ? new TypeError("the data is not UTF-8") : error;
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
  forebayRunAsync: runAsync,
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
