// Runs the engine's queue of promise callbacks, and remembers the rejections that nobody has handled.
//
// A *job* is one such callback. The event loop in exports.js calls `runJobs` each time before it waits for the host.

import { ambient } from "./sdk/ambient.js";
import { stopWatching, watchNextThrow } from "./stack.js";

/** Callbacks that run when there are no jobs left. */
const lateJobs = [];

/** Queues a callback as `process.nextTick` does in an `async` function. */
export const afterJobs = (callback) => void lateJobs.push(ambient.steps.keepShield(callback));

function runPromiseJobs() {
  if (!forebayEngine.runJobs()) return;
  do watchNextThrow();
  while (forebayEngine.runJobs());
  stopWatching();
}

/** Runs callbacks until there are none left. */
export function runJobs() {
  for (runPromiseJobs(); lateJobs.length > 0; runPromiseJobs()) {
    // The loop also visits the callbacks that are added meanwhile.
    for (const callback of lateJobs) callback();
    lateJobs.length = 0;
  }
}

/** Holds the reasons of the rejected promises that have no handler. */
const unhandled = new Map();

forebayEngine.onRejection = (promise, reason, isHandled) => {
  if (isHandled) unhandled.delete(promise);
  else unhandled.set(promise, reason);
};

export const unhandledRejections = () => (unhandled.size > 0 ? unhandled.values() : []);
