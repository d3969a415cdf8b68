// Installs the globals that a pack sees. This module is evaluated before the author's code.

import clock from "host:clock";
import codecs from "host:codecs";
import config from "host:config";
import log from "host:log";
import random from "host:random";
import stepHost from "host:steps";

import { QueuedPromise, createPromise, queueMicrotask, runAsync, settle } from "./promise.js";
import { provideSettings } from "./sdk/config.js";
import { StepError } from "./sdk/failure.js";
import { codec, toText } from "./sdk/http.js";
import { watchedCombinators } from "./sdk/race.js";
import { Steps } from "./sdk/steps.js";
import { virtualDate, virtualRandom } from "./sdk/virtual.js";

/** Roughly what a short call allocates. */
const CALL_HEAP_BYTES = 64 * 1024;

/** Whether top-level code is running. That happens at build time, where the host's imports do not exist. */
export let building = true;

/** Connects the globals to the host. Called last before the snapshot is taken. */
export function finishBuilding() {
  building = false;
  Object.assign(codec, { encode: codecs.encodeUtf8, decode: codecs.decodeUtf8 });
  provideSettings((name) => config.get(toText(name)) ?? undefined);
  // If a garbage collection is nearly due, it happens now. Otherwise it could double the cost of every call.
  void [new ArrayBuffer(CALL_HEAP_BYTES), {}];
}

/** The steps of the flow. An instance runs only one. */
export const steps = new Steps({
  start: stepHost.start,
  withdraw: stepHost.withdraw,
  createPromise,
  fulfill: (promise, value) => settle(promise, false, value),
  reject(promise, error) {
    // The engine gives an error without a stack that of the `await` which throws it. Capturing the caller's stack
    // instead would make every step a sixth slower.
    const { prepareStackTrace } = Error;
    Error.prepareStackTrace = () => undefined;
    const unlocated = error instanceof StepError ? new StepError(error.code, error.message) : error;
    Error.prepareStackTrace = prepareStackTrace;
    settle(promise, true, unlocated);
  },
});
Object.assign(QueuedPromise, watchedCombinators(QueuedPromise, (losers) => steps.dismiss(losers)));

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
    if (!building) return codecs.encodeUtf8(toText(text));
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
    const text = building || this.fatal ? decodeStrictly(bytes) : codecs.decodeUtf8(bytes);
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
  setTimeout: unavailable("setTimeout", "ctx.sleep"),
});

// The built-in version returns one of the engine's promises, which would never settle.
Array.fromAsync = async (items, map = (item) => item) => {
  const results = [];
  for await (const item of items) results.push(await map(item, results.length));
  return results;
};
