// Delays and due times: the helpers for a pack's code, such as `minutes(5)`, and their conversion for the host.

import type { HostDue } from "./contract.js";

/** A time, or a delay in milliseconds. */
export type Due = Date | number;

/** Converts seconds to milliseconds. */
export const seconds = (count: number): number => count * 1_000;
/** Converts minutes to milliseconds. */
export const minutes = (count: number): number => count * 60_000;
/** Converts hours to milliseconds. */
export const hours = (count: number): number => count * 3_600_000;
/** Converts days of 24 hours to milliseconds. */
export const days = (count: number): number => count * 86_400_000;

/** @internal */
export function checkDue(due: Due): void {
  if (!Number.isSafeInteger(Math.round(Number(due)))) throw new RangeError("expected a valid Date or milliseconds");
}

/** @internal */
export const toMillis = (value: Due): bigint => BigInt(Math.max(0, Math.ceil(Number(value))));

/** @internal */
export const toHostDue = (due: Due): HostDue => ({ tag: due instanceof Date ? "at" : "after", val: toMillis(due) });
