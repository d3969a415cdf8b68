// Installs the globals that a pack sees. This module is evaluated before the author's code.
//
// The time and random numbers come from the host, which repeats them if it runs a flow again. While `building` is set,
// top-level code is running at build time, where there is no host (see load-time.js). Globals that only some packs need
// are in `features/`.

import clock from "host:clock";
import codecs from "host:codecs";
import config from "host:config";
import random from "host:random";
import stepHost from "host:steps";

import "./jobs.js";
import "./shapes.js";
import { console } from "./console.js";
import { building, finishLoading, needClock, needHost } from "./load-time.js";
import { ambient } from "./sdk/ambient.js";
import { provideSettings } from "./sdk/config.js";
import { inspector } from "./sdk/dependents.js";
import { objectStore } from "./sdk/parts.js";
import { watchedCombinators } from "./sdk/race.js";
import { Steps } from "./sdk/steps.js";
import { codec, stringifyJson, toText } from "./sdk/text.js";
import { virtualDate, virtualRandom } from "./sdk/virtual.js";
import { mapStack } from "./stack.js";
import { decodeUtf8, encodeUtf8 } from "./utf8.js";


export { building };

Object.assign(codec, {
  encode: encodeUtf8,
  decode: decodeUtf8,
  encodePlainJson: forebayEngine.encodePlainJson,
  decodePlainJson: forebayEngine.decodePlainJson,
  decodeText() {
    throw needHost("reads a body");
  },
  fingerprint() {
    throw needHost("encodes a form");
  },
});

// Libraries send back what `Response.json()` gave them. A replacer may have state, so it cannot be tried twice.
const standardStringify = JSON.stringify;
JSON.stringify = function stringify(value, replacer, space) {
  if (!replacer) return stringifyJson(value, space);
  return standardStringify(value, typeof replacer === "function" ? withBigInts(replacer) : replacer, space);
};

function withBigInts(replacer) {
  return function replace(key, original) {
    const result = replacer.call(this, key, original);
    return typeof result === "bigint" ? JSON.rawJSON(`${result}`) : result;
  };
}

/** Connects the globals to the host. Called last before the snapshot is taken. */
export function finishBuilding() {
  finishLoading();
  Object.assign(codec, {
    decodeText: codecs.decodeText,
    fingerprint: (bytes) => codecs.digest("sha256", null, bytes).subarray(0, 16).toHex(),
  });
  provideSettings((name) => config.get(toText(name)) ?? undefined);
}

/** The steps of the flow. An instance runs only one. */
export const steps = new Steps({ ...stepHost, now: () => Number(clock.now()) });
ambient.steps = steps;
objectStore.readBlob = (id, offset, length) => stepHost.readBlob(id, BigInt(offset), length);

Object.assign(Promise, watchedCombinators(Promise));
inspector.describeListeners = forebayEngine.describeListeners;
inspector.observePromise = forebayEngine.observePromise;
inspector.tracePromises = forebayEngine.tracePromises;

const queueJob = queueMicrotask;
globalThis.queueMicrotask = function queueMicrotask(callback) {
  queueJob(steps.keepShield(callback));
};

function now() {
  if (building) {
    needClock();
    return 0;
  }
  const time = Number(clock.now());
  // After a flow has returned, its clock can be ahead of the host's. See sdk/steps.ts.
  return time > ambient.steps.skippedTo ? time : ambient.steps.skippedTo;
}

const buildRandom = virtualRandom();
Math.random = () => {
  if (!building) return Number(random.next() >> 11n) / 2 ** 53;
  needHost("draws random numbers");
  return buildRandom();
};

// The engine's stacks have only frames, so code that logs `error.stack` would lose the message.
const { captureStackTrace } = Error;
const stack = Object.getOwnPropertyDescriptor(Error.prototype, "stack");
const withMessage = (error, frames) =>
  /^(?: +at |$)/.test(frames) ? `${Error.prototype.toString.call(error)}\n${frames}`.trimEnd() : frames;
Object.defineProperty(Error.prototype, "stack", {
  get() {
    return withMessage(this, stack.get.call(this));
  },
});
Error.captureStackTrace = function capture(error, above = capture) {
  captureStackTrace(error, above);
  if (typeof error.stack === "string") error.stack = withMessage(error, error.stack);
};

// The engine calls `locate` now and then, and when it runs out of memory, and passes the result on to the host. A
// native parser fills the memory with small blocks and makes no such call in between, so this needs room of its own.
const reserve = { buffer: undefined };
codec.reserveForReport = () => void (reserve.buffer ??= new ArrayBuffer(128 * 1024));
forebayEngine.locate = () => {
  reserve.buffer = undefined;
  return mapStack(stack.get.call(new Error()));
};

Object.assign(globalThis, {
  Date: (Date.prototype.constructor = virtualDate(now)),
  console,
  performance: { now, timeOrigin: 0 },
  self: globalThis,
});
