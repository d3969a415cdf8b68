// Formatting of times, sizes, counts, names and IDs.

/** Offset of the server's clock from the browser's, in milliseconds. Relative times use the server's clock. */
let clockOffset = 0;

/** Updates the clock offset from a response's `Date` header, which has one-second resolution. */
export function syncClock(date) {
  const serverTime = Date.parse(date ?? "");
  if (Number.isNaN(serverTime)) return;
  const offset = serverTime - Date.now();
  // Ignore offsets small enough to be caused by rounding and latency.
  clockOffset = Math.abs(offset) < 2_000 ? 0 : offset;
}

/** Returns the current server time, in milliseconds since the epoch. */
export function now() {
  return Date.now() + clockOffset;
}

/** @type {[string, number][]} */
const UNITS = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["min", 60_000],
  ["s", 1_000],
];

/** Formats a duration with at most two units, such as `2 h 5 min`. */
export function duration(milliseconds) {
  const total = Math.abs(milliseconds);
  if (total < 1_000) return `${Math.round(total)} ms`;
  const index = UNITS.findIndex(([, length]) => total >= length);
  const [unit, length] = UNITS[index];
  const count = Math.floor(total / length);
  const next = UNITS[index + 1];
  const rest = next ? Math.floor((total % length) / next[1]) : 0;
  return rest > 0 && count < 10 ? `${count} ${unit} ${rest} ${next[0]}` : `${count} ${unit}`;
}

/** Formats the time from `start` until `end`, or until now if there is none. */
export function elapsed(start, end) {
  return duration(Math.max((end ? Date.parse(end) : now()) - Date.parse(start), 0));
}

/** Formats a time relative to now, such as `5 s ago` or `in 2 h`. */
export function relative(time) {
  const difference = now() - Date.parse(time);
  if (Math.abs(difference) < 1_000) return "now";
  return difference > 0 ? `${duration(difference)} ago` : `in ${duration(difference)}`;
}

/** Formats a time in UTC with second precision. */
export function absolute(time) {
  const text = new Date(time).toISOString();
  return `${text.slice(0, 10)} ${text.slice(11, 19)} UTC`;
}

const SIZES = ["B", "KiB", "MiB", "GiB", "TiB"];

/** Formats a byte count in binary units. */
export function bytes(count) {
  let size = count;
  let unit = 0;
  while (size >= 1_024 && unit < SIZES.length - 1) {
    size /= 1_024;
    unit += 1;
  }
  return `${unit === 0 || size >= 100 ? Math.round(size) : size.toFixed(1)} ${SIZES[unit]}`;
}

const COUNT = new Intl.NumberFormat("en", { useGrouping: true });

/** Formats a number with thousands separators. */
export function count(value) {
  return COUNT.format(value);
}

const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/** Formats a number with three significant digits, such as `12.5K`. */
export function compact(value) {
  return COMPACT.format(value);
}

/** Formats a short duration with three significant digits. */
export function latency(milliseconds) {
  return milliseconds < 999.5 ? `${compact(milliseconds)} ms` : `${compact(milliseconds / 1_000)} s`;
}

/** Formats a generation as the CLI does, such as `orders@3`. @param {{ pack: string, generation: number }} item */
export function generation({ pack, generation }) {
  return `${pack}@${generation}`;
}

/** Formats a count followed by the singular or plural noun. */
export function plural(value, singular, pluralForm) {
  return `${count(value)} ${value === 1 ? singular : pluralForm}`;
}

/** Abbreviates an ID. The suffix is included because IDs created at similar times share a prefix. */
export function shortId(id) {
  const [prefix, digits] = id.split("_");
  return digits && digits.length > 12 ? `${prefix}_${digits.slice(0, 4)}…${digits.slice(-6)}` : id;
}

/** Keeps a number as it was written, because a double would round 64-bit IDs. Throws in browsers that cannot. */
function exactNumber(_, value, context) {
  return typeof value === "number" ? JSON.rawJSON(context.source) : value;
}

/** Parses a response. Integers that a double would round, as in the result of a run, stay as they were written. */
export function parseResponse(text) {
  const isRounded = (value) => Number.isInteger(value) && !Number.isSafeInteger(value) && "rawJSON" in JSON;
  return JSON.parse(text, (key, value, context = null) =>
    isRounded(value) ? exactNumber(key, value, context) : value,
  );
}

/** Parses JSON that is to be sent on, without rounding its numbers where the browser can avoid that. */
export function parseJson(text) {
  return JSON.parse(text, "rawJSON" in JSON ? exactNumber : undefined);
}

/** Pretty-prints a JSON object or array. Returns null for any other input. */
export function prettyJson(text) {
  try {
    return /^\s*[[{]/.test(text) ? JSON.stringify(JSON.parse(text, exactNumber), null, 2) : null;
  } catch {
    return null;
  }
}
