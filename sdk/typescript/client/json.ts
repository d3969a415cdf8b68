// Converts between JSON and values without rounding: an integer that a number cannot hold exactly is a `BigInt`, as in
// a flow.

/**
 * Returns `undefined` unless `text` is JSON.
 *
 * @internal
 */
export function parseJson(text: string): any {
  try {
    return JSON.parse(text, /\d{16}/.test(text) ? reviveInteger : undefined);
  } catch {
    return undefined;
  }
}

function reviveInteger(_key: string, value: unknown, { source = "" }: { source?: string }): unknown {
  return !Number.isSafeInteger(value) && /^-?\d+$/.test(source) ? BigInt(source) : value;
}

/** @internal */
export function stringifyJson(value: unknown): string | undefined {
  return JSON.stringify(value, (_, item) => (typeof item === "bigint" ? JSON.rawJSON(`${item}`) : item));
}
