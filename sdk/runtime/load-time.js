// Detects top-level code that needs the host.
//
// Top-level code runs at build time, where the host's imports do not exist. Its results are frozen in the *snapshot*,
// the memory from which every call of the pack starts.
//
// A time or a random seed from there would be the same in every run. If top-level code needs the host, `build.js`
// therefore builds the pack again, so that its modules are evaluated at the start of each call.

import { mapStack } from "./stack.js";

/** Whether the snapshot is still to be taken. */
export let building = true;

let firstNeed;

/** Notes that top-level code needs the host. Returns an error for callers that have no stand-in for the result. */
export function needHost(reason) {
  return (firstNeed ??= new Error(`forebay:needs-host(${reason})`));
}

/** While it loads, lodash times its own calls to find out which are frequent. No result depends on that. */
const LODASH_INTERNALS = /^(?:\n.*node_modules\/lodash.*){2}/;

/** Notes that top-level code reads the clock, unless that is known to be harmless. */
export function needClock() {
  if (firstNeed || LODASH_INTERNALS.test(mapStack(new Error().stack))) return;
  needHost("reads the clock");
}

/** Called last before the snapshot is taken. */
export function finishLoading() {
  if (firstNeed) throw firstNeed;
  building = false;
}
