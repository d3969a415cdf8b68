// Stands in for the host's `clock`, `config`, `log` and `random` in unit tests, so that each flow has its own.

import { runner } from "../sdk/test-execution.js";
import { START } from "../sdk/test-world.js";

const LOG_LINES_MAX = 100;

/** What the test has logged. */
export const logLines = [];

/** Serves the test's own code. */
const outside = { clock: START, seed: 0n };
const current = () => runner.current ?? outside;

/** SplitMix64. */
function next() {
  let bits = BigInt.asUintN(64, (current().seed += 0x9e3779b97f4a7c15n));
  bits = BigInt.asUintN(64, (bits ^ (bits >> 30n)) * 0xbf58476d1ce4e5b9n);
  bits = BigInt.asUintN(64, (bits ^ (bits >> 27n)) * 0x94d049bb133111ebn);
  return bits ^ (bits >> 31n);
}

export default {
  now: () => BigInt(Math.floor(current().clock)),
  get: (name) => runner.current?.world.settings[name],
  write(level, message) {
    if (logLines.length < LOG_LINES_MAX) logLines.push(`${level}: ${message}`);
  },
  next,
  secureBytes(length) {
    const words = BigUint64Array.from({ length: Math.ceil(length / 8) }, next);
    return new Uint8Array(words.buffer).slice(0, length);
  },
};
