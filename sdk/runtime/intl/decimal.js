// Exact decimal rounding, for `NumberFormat` and `PluralRules`.
//
// A decimal is `{ negative, digits, point }`, and its magnitude is `0.digits * 10 ** point`. `digits` has no leading or
// trailing zeros, so it is empty for zero. `special` is set for NaN and the infinities.

import { readChoice, readInteger, unsupported } from "./options.js";

const DECIMAL = /^([+-]?)(?=\.?\d)(\d*)\.?(\d*)(?:e([+-]?\d+))?$/i;
const ROUNDING_MODES = "ceil floor expand trunc halfCeil halfFloor halfExpand halfTrunc halfEven".split(" ");

export function toDecimal(value) {
  const primitive = Object(value) === value ? value.valueOf() : value;
  const number = Number(primitive);
  if (!Number.isFinite(number) && typeof primitive !== "bigint") {
    return { negative: number < 0, digits: "", point: 1, special: Number.isNaN(number) ? "nan" : "infinity" };
  }
  const isExact = typeof primitive === "bigint" || (typeof primitive === "string" && number !== 0);
  const match = (isExact && DECIMAL.exec(`${primitive}`.trim())) || DECIMAL.exec(`${number}`);
  const all = match[2] + match[3];
  let zeros = 0;
  while (all[zeros] === "0") zeros++;
  const point = match[2].length - zeros + Number(match[4] ?? 0);
  return normalize(number < 0 || Object.is(number, -0), all.slice(zeros), point);
}

function normalize(negative, digits, point) {
  let end = digits.length;
  while (digits[end - 1] === "0") end--;
  return { negative, digits: digits.slice(0, end), point: end === 0 ? 1 : point };
}

/** Reads the options that control rounding. `minDefault` and `maxDefault` are numbers of fraction digits. */
export function readDigitOptions(options, minDefault, maxDefault, notation) {
  if (readInteger(options, "roundingIncrement", 1, 5000, 1) !== 1) {
    throw unsupported("roundingIncrement", "round the number before you format it");
  }
  const digits = { minimumIntegerDigits: readInteger(options, "minimumIntegerDigits", 1, 21, 1) };
  let roundingPriority = readChoice(options, "roundingPriority", ["auto", "morePrecision", "lessPrecision"], "auto");
  const { minimumSignificantDigits, maximumSignificantDigits } = options;
  const hasSignificant = minimumSignificantDigits !== undefined || maximumSignificantDigits !== undefined;
  if (!hasSignificant || roundingPriority !== "auto") {
    let min = readInteger(options, "minimumFractionDigits", 0, 100);
    let max = readInteger(options, "maximumFractionDigits", 0, 100);
    if (min > max) throw new RangeError("maximumFractionDigits value is out of range.");
    const isCompactDefault = notation === "compact" && roundingPriority === "auto" && (min ?? max) === undefined;
    if (isCompactDefault) [min, max, roundingPriority] = [0, 0, "morePrecision"];
    digits.minimumFractionDigits = min ?? Math.min(minDefault, max ?? minDefault);
    digits.maximumFractionDigits = max ?? Math.max(maxDefault, digits.minimumFractionDigits);
    if (isCompactDefault) Object.assign(digits, { minimumSignificantDigits: 1, maximumSignificantDigits: 2 });
  }
  if (hasSignificant || roundingPriority !== "auto") {
    const min = (digits.minimumSignificantDigits ??= readInteger(options, "minimumSignificantDigits", 1, 21, 1));
    digits.maximumSignificantDigits ??= readInteger(options, "maximumSignificantDigits", min, 21, 21);
  }
  digits.roundingIncrement = 1;
  digits.roundingMode = readChoice(options, "roundingMode", ROUNDING_MODES, "halfExpand");
  digits.roundingPriority = roundingPriority;
  digits.trailingZeroDisplay = readChoice(options, "trailingZeroDisplay", ["auto", "stripIfInteger"], "auto");
  return digits;
}

/** Returns whether keeping only `kept` digits rounds away from zero. */
function roundsAway({ negative, digits }, kept, mode) {
  if (mode.startsWith("half")) {
    const rest = kept < 0 ? "0" : digits.slice(kept);
    if (rest !== "5") return rest > "5";
    if (mode === "halfEven") return digits[kept - 1] % 2 === 1;
  }
  const direction = mode.replace("half", "").toLowerCase();
  return direction === "expand" || direction === (negative ? "floor" : "ceil");
}

/** Keeps the first `kept` digits, which may be fewer than none. */
function keepDigits(decimal, kept, mode) {
  const { negative, digits, point } = decimal;
  if (kept >= digits.length || !digits) return decimal;
  if (!roundsAway(decimal, kept, mode)) return normalize(negative, digits.slice(0, Math.max(kept, 0)), point);
  let last = kept - 1;
  while (digits[last] === "9") last--;
  if (last < 0) return { negative, digits: "1", point: point + 1 - Math.min(kept, 0) };
  return { negative, digits: digits.slice(0, last) + (Number(digits[last]) + 1), point };
}

/** Returns the rounded decimal, with the ASCII digits to show as `integer` and `fraction`. */
export function round(decimal, options) {
  const byFraction = decimal.point + options.maximumFractionDigits;
  const bySignificant = options.maximumSignificantDigits;
  const usesSignificant =
    options.roundingPriority === "auto"
      ? bySignificant !== undefined
      : bySignificant >= byFraction === (options.roundingPriority === "morePrecision");
  const kept = usesSignificant ? bySignificant : byFraction;
  const { negative, digits, point } = keepDigits(decimal, kept, options.roundingMode);
  const integer = point > 0 ? digits.slice(0, point).padEnd(point, "0") : "0";
  let fraction = point > 0 ? digits.slice(point) : "0".repeat(-point) + digits;
  if (fraction || options.trailingZeroDisplay === "auto") {
    const length = usesSignificant ? options.minimumSignificantDigits - point : options.minimumFractionDigits;
    fraction = fraction.padEnd(length, "0");
  }
  return { negative, digits, point, integer, fraction };
}
