// `Intl.NumberFormat`. extract/numbers.js describes the layouts.
//
// The module `intl:numbers` has the data, which extract/numbers.js takes from Node.js when the pack is built. store.js
// describes its format.

import { store } from "intl:numbers";

import { readDigitOptions, round, toDecimal } from "./decimal.js";
import { COMPACT, CURRENCY, CURRENCY_SIGN, UNIT } from "./dimensions.js";
import { negotiate, supportedLocalesOf } from "./negotiation.js";
import { joinParts, leftOut, localizeDigits, readChoice, toOptions, unsupported, withoutUndefined } from "./options.js";
import { pluralCategory } from "./plural-category.js";

const SIGN_DISPLAYS = ["auto", "never", "always", "exceptZero", "negative"];

function readStyle(options) {
  const style = readChoice(options, "style", ["decimal", "percent", "currency", "unit"], "decimal");
  if (options.currency !== undefined && !/^[a-z]{3}$/i.test(options.currency)) {
    throw new RangeError(`Invalid currency code : ${options.currency}`);
  }
  const currencyDisplay = readChoice(options, "currencyDisplay", CURRENCY.currencyDisplay, "symbol");
  const currencySign = readChoice(options, "currencySign", CURRENCY_SIGN.currencySign, "standard");
  const unitDisplay = readChoice(options, "unitDisplay", UNIT.unitDisplay, "short");
  if (style === "decimal" || style === "percent") return { style };
  if (options[style] === undefined) throw new TypeError(`The option ${style} is required with the ${style} style.`);
  if (style === "unit") return { style, unit: `${options.unit}`, unitDisplay };
  return { style, currency: `${options.currency}`.toUpperCase(), currencyDisplay, currencySign };
}

function readGrouping(options, notation) {
  const fallback = notation === "compact" ? "min2" : "auto";
  const { useGrouping = fallback } = options;
  if (useGrouping === true) return "always";
  if (!useGrouping) return false;
  if (useGrouping === "true" || useGrouping === "false") return fallback;
  return readChoice(options, "useGrouping", ["auto", "always", "min2"], fallback);
}

function findUnit(data, style) {
  if (!data.units) throw leftOut("units", "unit");
  const tree = store.lookUp(data.units, style.unit);
  if (tree) return store.walk(tree, UNIT, style);
  const pair = style.unit.split("-per-");
  if (pair.length === 2 && pair.every((unit) => store.lookUp(data.units, unit))) {
    throw leftOut("compound units", `"${style.unit}"`);
  }
  throw new RangeError(`Invalid unit argument for Intl.NumberFormat() '${style.unit}'`);
}

/** Returns the index of the sign to show: none, minus or plus. */
function chooseSign({ negative, digits }, special, signDisplay) {
  const isZero = !digits && special !== "infinity";
  if (signDisplay === "never" || (isZero && (signDisplay === "exceptZero" || signDisplay === "negative"))) return 0;
  if (negative) return 1;
  return signDisplay === "always" || signDisplay === "exceptZero" ? 2 : 0;
}

export class NumberFormat {
  #data;
  #locale;
  #style;
  #digits;
  #display;
  #layout;
  #magnitudes;
  #currencyNames;
  #boundFormat;

  static supportedLocalesOf = supportedLocalesOf;

  constructor(locales = undefined, input = undefined) {
    const options = toOptions(input);
    const { data, locale } = negotiate(store, locales, options, ["nu"]);
    const style = readStyle(options);
    const notation = readChoice(options, "notation", ["standard", "scientific", "engineering", "compact"], "standard");
    const compactDisplay = readChoice(options, "compactDisplay", COMPACT.compactDisplay, "short");
    let fractionDigits = [0, style.style === "percent" ? 0 : 3];
    if (style.currency) {
      if (!data.currencies) throw leftOut("currencies", "currency");
      const [digits, tree] = store.lookUp(data.currencies, style.currency) ?? data.unknownCurrency;
      const [layouts, names] = store.walk(tree, CURRENCY, style) ?? [];
      if (!layouts) throw unsupported(`this \`currencyDisplay\` in "${locale}"`, 'use "symbol" or "code"');
      // Without signs, the accounting layout does not apply.
      const currencySign = options.signDisplay === "never" ? "standard" : style.currencySign;
      this.#layout = store.walk(layouts, CURRENCY_SIGN, { currencySign });
      this.#currencyNames = names;
      if (notation === "standard" || store.root.alwaysUsesCurrencyDigits) fractionDigits = [digits, digits];
    } else {
      this.#layout = style.unit === undefined ? store.get(data[style.style]) : findUnit(data, style);
    }
    if (notation !== "standard" && !this.#layout.compact) {
      throw unsupported(`the ${notation} notation with this style`, "format the number alone, and append the unit");
    }
    if (notation === "compact") this.#magnitudes = store.walk(this.#layout.compact, COMPACT, { compactDisplay });
    this.#data = data;
    this.#locale = locale;
    this.#style = style;
    this.#digits = readDigitOptions(options, ...fractionDigits, notation);
    this.#display = {
      useGrouping: readGrouping(options, notation),
      notation,
      compactDisplay: notation === "compact" ? compactDisplay : undefined,
      signDisplay: readChoice(options, "signDisplay", SIGN_DISPLAYS, "auto"),
    };
  }

  get format() {
    return (this.#boundFormat ??= (value) => joinParts(this.formatToParts(value)));
  }

  formatToParts(value) {
    const decimal = toDecimal(value);
    const { special } = decimal;
    if (this.#style.style === "percent" && decimal.digits) decimal.point += 2;
    const scale = (exponent) => round({ ...decimal, point: decimal.point - exponent }, this.#digits);
    let magnitude = decimal.point - 1;
    let exponent = this.#exponentFor(magnitude);
    let rounded = scale(exponent);
    // Rounding can add a digit, as in 999.9K.
    if (rounded.digits && rounded.point + exponent > decimal.point) {
      magnitude = rounded.point + exponent - 1;
      if (exponent !== this.#exponentFor(magnitude)) rounded = scale((exponent = this.#exponentFor(magnitude)));
    }

    const choose = (forms) => {
      if (!forms.other) return forms;
      if (special) return forms.other;
      const exact = rounded.integer === "1" && !rounded.digits.slice(1) && forms.exactlyOne;
      return exact || (forms[pluralCategory(this.#data.key, "cardinal", rounded)] ?? forms.other);
    };
    const currencyName = () => choose(this.#currencyNames).replace("{0}", this.#style.currency);
    const signs = store.get(this.#compactEntry(magnitude)?.[1] ?? this.#layout.signs);
    const parts = [];
    for (const part of choose(signs[chooseSign(rounded, special, this.#display.signDisplay)])) {
      if (part) parts.push({ type: part[0], value: part[1] ?? currencyName() });
      else if (special) parts.push({ type: special, value: this.#data[special] });
      else this.#pushNumber(parts, rounded, exponent);
    }
    return parts;
  }

  formatRange() {
    throw unsupported("a range of numbers", "format each end separately");
  }

  formatRangeToParts() {
    return this.formatRange();
  }

  resolvedOptions() {
    const { roundingIncrement, roundingMode, roundingPriority, trailingZeroDisplay, ...digits } = this.#digits;
    const rounding = Object.fromEntries(store.root.roundingOptions.map((name) => [name, this.#digits[name]]));
    const locale = { locale: this.#locale, numberingSystem: this.#data.numberingSystem };
    return withoutUndefined({ ...locale, ...this.#style, ...digits, ...this.#display, ...rounding });
  }

  get [Symbol.toStringTag]() {
    return "Intl.NumberFormat";
  }

  #compactEntry(magnitude) {
    return this.#magnitudes?.[Math.max(0, Math.min(magnitude, this.#magnitudes.length - 1))];
  }

  #exponentFor(magnitude) {
    const { notation } = this.#display;
    if (notation === "scientific") return magnitude;
    if (notation === "engineering") return Math.floor(magnitude / 3) * 3;
    return this.#compactEntry(magnitude)?.[0] ?? 0;
  }

  #pushNumber(parts, rounded, exponent) {
    const { group, decimal, firstGroup, laterGroups, groupingMin } = this.#layout;
    const { useGrouping, notation } = this.#display;
    const pushDigits = (type, text) => parts.push({ type, value: localizeDigits(text, this.#data.digits) });
    const integer = rounded.integer.padStart(this.#digits.minimumIntegerDigits, "0");
    const leadingMin = useGrouping === "auto" ? groupingMin : useGrouping === "min2" ? 2 : 1;
    const leading = integer.length - firstGroup;
    let start = 0;
    if (useGrouping && group && leading >= leadingMin) {
      for (let end = leading % laterGroups || laterGroups; end <= leading; start = end, end += laterGroups) {
        pushDigits("integer", integer.slice(start, end));
        parts.push({ type: "group", value: group });
      }
    }
    pushDigits("integer", integer.slice(start));
    if (rounded.fraction) {
      parts.push({ type: "decimal", value: decimal });
      pushDigits("fraction", rounded.fraction);
    }
    if (notation === "scientific" || notation === "engineering") {
      for (const [type, value] of this.#data.exponents[exponent < 0 ? 1 : 0]) parts.push({ type, value });
      pushDigits("exponentInteger", `${Math.abs(exponent)}`);
    }
  }
}
