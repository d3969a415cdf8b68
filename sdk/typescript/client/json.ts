// Converts between JSON and values without rounding: an integer that a number cannot hold exactly is a `BigInt`, as in
// a flow.
//
// Node.js 20 has neither `JSON.rawJSON` nor the source of a number in a reviver. So such an integer passes through
// `JSON` as a string, behind a random mark that no other string has.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*/g;

/**
 * Returns `undefined` unless `text` is JSON.
 *
 * @internal
 */
export function parseJson(text: string): any {
  try {
    return /\d{16}/.test(text) ? parseExactly(text) : JSON.parse(text);
  } catch {
    return undefined;
  }
}

function parseExactly(text: string): unknown {
  const mark = crypto.randomUUID();
  const isLarge = (token: string) => /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
  const marked = text.replace(TOKEN, (token) => (isLarge(token) ? `"${mark}${token}"` : token));
  return JSON.parse(marked, (_, value) =>
    typeof value === "string" && value.startsWith(mark) ? BigInt(value.slice(mark.length)) : value,
  );
}

/** @internal */
export function stringifyJson(value: unknown): string | undefined {
  let mark: string | undefined;
  const text = JSON.stringify(value, (_, item) =>
    typeof item === "bigint" ? `${(mark ??= crypto.randomUUID())}${item}` : item,
  );
  return mark === undefined ? text : text.replace(new RegExp(`"${mark}(-?\\d+)"`, "g"), "$1");
}
