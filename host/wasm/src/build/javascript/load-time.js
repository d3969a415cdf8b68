// Top-level code runs at build time, where the host's imports do not exist and every result is frozen in the snapshot.
//
// A time or a random seed from there would be the same in every run. If top-level code needs the host, `build.js`
// therefore builds the pack again, so that its modules are evaluated at the start of each call.

/** Whether the snapshot is still to be taken. */
export let building = true;

let firstNeed;

/** Notes that top-level code needs the host. Returns an error for callers that have no stand-in for the result. */
export function needHost(reason) {
  return (firstNeed ??= new Error(`forebay:needs-host(${reason})`));
}

/** Called last before the snapshot is taken. */
export function finishLoading() {
  if (firstNeed) throw firstNeed;
  building = false;
}
