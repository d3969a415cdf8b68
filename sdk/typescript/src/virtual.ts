// Deterministic replacements for `Date` and `Math.random`.
//
// The host may run a flow again from the start, and the flow must then see the same values. sdk/runtime/globals.js
// installs these.

/** Replaces `Date.now`, and returns a `Date` constructor that also reads the current time from `now`. */
export function virtualDate(now: () => number): DateConstructor {
  Date.now = now;
  return new Proxy(Date, {
    apply: (real) => new real(now()).toString(),
    construct(real, args, target) {
      // The sandbox replaces `parse`, which the engine's constructor would not call.
      if (args.length === 1 && typeof args[0] === "string") args = [real.parse(args[0])];
      return Reflect.construct(real, args.length > 0 ? args : [now()], target);
    },
  });
}

/**
 * Returns a fixed pseudorandom sequence (MINSTD) for a pack's top-level code. That runs at build time, when there is no
 * event to seed one.
 */
export function virtualRandom(): () => number {
  let state = 1;
  return () => (state = (state * 48_271) % 0x7fff_ffff) / 0x7fff_ffff;
}
