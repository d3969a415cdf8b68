// Selects the programs, and reports those that differ.

import { inspect, isDeepStrictEqual } from "node:util";

const REPORTS_MAX = 3;
let failures = 0;

export const firstSeed = BigInt(process.env.FOREBAY_SEED ?? 1);
export const programCount = (usual) => Number(process.env.FOREBAY_PROGRAMS ?? usual);

/** Converts the failure of a run to what `describe` returns for the error. */
export const errorOf = (failure) => /\bError: \w+|\w+Error\b/.exec(failure)?.[0] ?? failure;

/** Makes the process fail in the end. */
export function fail({ seed, source }, where, details) {
  process.exitCode = 1;
  console.error(`FOREBAY_SEED=${seed} FOREBAY_PROGRAMS=1 differs ${where}`);
  if (failures++ < REPORTS_MAX) console.error(`\n${source}\n\n${details}\n`);
}

export function compare(program, where, actual, expected) {
  const show = (value) => inspect(value, { depth: 3, breakLength: 200, sorted: true });
  if (!isDeepStrictEqual(actual, expected)) fail(program, where, `got ${show(actual)}\nexpected ${show(expected)}`);
}
