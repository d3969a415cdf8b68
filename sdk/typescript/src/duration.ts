// Delays and due times: the helpers for a pack's code, such as `minutes(5)`, and their conversion for the host.

import type { HostDue } from "./contract.js";

/** A time, or a delay in milliseconds. */
export type Due = Date | number;

/** Converts seconds to milliseconds. */
export const seconds = (count: number): number => checkCount(count, "seconds") * 1_000;
/** Converts minutes to milliseconds. */
export const minutes = (count: number): number => checkCount(count, "minutes") * 60_000;
/** Converts hours to milliseconds. */
export const hours = (count: number): number => checkCount(count, "hours") * 3_600_000;
/** Converts days of 24 hours to milliseconds. */
export const days = (count: number): number => checkCount(count, "days") * 86_400_000;

/** Describes a value without quoting it, because it may come from a payload. */
const describe = (value: unknown) =>
  typeof value === "number" || value == null ? `${value}` : `a value of type ${typeof value}`;

/** Arithmetic would turn `""`, `null`, `false` and `[]` into zero. */
function checkCount(count: number, unit: string): number {
  if (typeof count === "number") return count;
  throw new TypeError(`expected a number of ${unit}, but got ${describe(count)}`);
}

/** @internal */
export function checkDue(due: Due): void {
  const millis = due instanceof Date ? due.getTime() : due;
  if (typeof millis === "number" && Number.isSafeInteger(Math.round(millis))) return;
  throw new RangeError(`expected a valid Date or milliseconds, but got ${describe(millis)}`);
}

/** @internal */
export function toWholeMillis(millis: number): number {
  if (Number.isFinite(millis)) return Math.ceil(millis);
  throw new RangeError(`expected a number of milliseconds, but got ${describe(millis)}`);
}

/** @internal */
export const toMillis = (value: Due): bigint => BigInt(Math.max(0, Math.ceil(Number(value))));

/** @internal */
export const toHostDue = (due: Due): HostDue => ({ tag: due instanceof Date ? "at" : "after", val: toMillis(due) });
