// `node:timers/promises` for packs, on top of the global timers.

const abortError = require("../abort-error.cjs");

/** Returns a promise of `value` for a timer that `start` sets and `clear` cancels. */
function wait(start, clear, value, { signal } = {}) {
  return new Promise((resolve, reject) => {
    if (signal?.aborted) throw abortError(signal);
    const onAbort = () => {
      clear(timer);
      reject(abortError(signal));
    };
    const timer = start(() => {
      signal?.removeEventListener("abort", onAbort);
      resolve(value);
    });
    signal?.addEventListener("abort", onAbort, { once: true });
  });
}

const delay = (millis, value, options) => wait((done) => setTimeout(done, millis), clearTimeout, value, options);
const immediate = (value, options) => wait(setImmediate, clearImmediate, value, options);

module.exports = {
  setTimeout: delay,
  setImmediate: immediate,
  async *setInterval(millis, value, options) {
    for (;;) yield await delay(millis, value, options);
  },
  scheduler: { wait: (millis, options) => delay(millis, undefined, options), yield: () => immediate() },
};
