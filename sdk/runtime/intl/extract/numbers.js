// Extracts the layouts of numbers.
//
// A layout has the separators of one style, and its templates: for no sign, minus and plus, either one template or
// one per plural category. In a currency's templates, the symbol or name is left out, so that most currencies share a
// layout. `compact` has the power of ten to divide by and the templates for each magnitude.

import { COMPACT, CURRENCY, CURRENCY_SIGN, UNIT } from "../dimensions.js";
import { LETTERS, allWords, count, digitsOf, distinctForms, findPart, mapValues } from "./probe.js";
import { pluralSamples, toAsciiDigits, toTemplate } from "./probe.js";

/** No locale has a word for a larger power of ten. */
const MAGNITUDE_MAX = 20;

/** A code that ISO 4217 never assigns. */
const UNKNOWN_CURRENCY = "QQQ";

const FRACTIONS = { minimumFractionDigits: 0, maximumFractionDigits: 2 };

function simplify(forms) {
  const distinct = distinctForms(forms);
  return Object.keys(distinct).length === 1 ? distinct.other : distinct;
}

export function listCurrencies() {
  const names = new Intl.DisplayNames("en", { type: "currency", fallback: "none" });
  return allWords(LETTERS, 3)
    .map((code) => code.toUpperCase())
    .filter((code) => names.of(code));
}

class NumberExtractor {
  #store;
  #locale;
  #digits;
  #samples;
  /** Plural samples by their number of integer digits. */
  #compactSamples;
  #currencyLayouts = new Map();

  constructor(store, locale, digits) {
    this.#store = store;
    this.#locale = locale;
    this.#digits = digits;
    this.#samples = pluralSamples(locale);
    this.#compactSamples = count(MAGNITUDE_MAX + 1).map((zeros) => {
      // The power of ten itself comes last, because it can have a form of its own.
      const numbers = [2, ...count(120).slice(1), 0.1, 0.5].map((step) => 10 ** zeros + step);
      return pluralSamples(locale, [...numbers.filter((number) => number < 10 ** (zeros + 1)), 10 ** zeros]);
    });
  }

  layout(options) {
    const format = this.#create(options);
    const scale = options.style === "percent" ? 0.01 : 1;
    const parts = format.formatToParts(1234567890.5 * scale);
    const groups = parts.filter(({ type }) => type === "integer").map(({ value }) => [...value].length);
    const firstGroup = groups.at(-1);
    const isGrouped = (digits) => findPart(format.formatToParts(10 ** (firstGroup + digits - 1) * scale), "group");
    // ICU formats these with the patterns of units, which the runtime cannot combine with other notations.
    const hasUnit = options.style === "unit" || options.style === "percent" || options.currencyDisplay === "name";
    return {
      group: findPart(parts, "group"),
      decimal: findPart(parts, "decimal"),
      firstGroup,
      laterGroups: groups.at(-2),
      groupingMin: [1, 2, 3].find(isGrouped),
      signs: this.#signs(this.#formats(options), this.#samples, (number) => number * scale),
      compact: hasUnit ? 0 : this.#store.addTree(COMPACT, (display) => this.#magnitudes({ ...options, ...display })),
    };
  }

  /** Returns the number of fraction digits, and the layouts and the name for each way to display the currency. */
  currency(currency) {
    const { maximumFractionDigits } = new Intl.NumberFormat("en", { style: "currency", currency }).resolvedOptions();
    const tree = this.#store.addTree(CURRENCY, ({ currencyDisplay }) => {
      const options = { style: "currency", currency, currencyDisplay };
      const format = this.#create(options);
      const names = simplify(mapValues(this.#samples, (number) => findPart(format.formatToParts(number), "currency")));
      // ICU garbles the names in a few locales, where it shows the symbol as well.
      if (format.formatToParts(5).filter(({ type }) => type === "currency").length !== 1) return null;
      // Spacing depends on whether the symbol starts or ends with a letter.
      const edges = [/^[\p{S}\p{Z}]/u, /[\p{S}\p{Z}]$/u, /^\p{L}/u, /\p{L}$/u].map((edge) => edge.test(names));
      const shape = format.formatToParts(-1234567.5).map(({ type, value }) => (type === "currency" ? type : value));
      const key = JSON.stringify([currencyDisplay === "name" || edges, shape]);
      if (!this.#currencyLayouts.has(key)) {
        this.#currencyLayouts.set(
          key,
          this.#store.addTree(CURRENCY_SIGN, (sign) => this.layout({ ...options, ...sign })),
        );
      }
      // The names of an unknown currency contain its code.
      const withoutCode = JSON.parse(JSON.stringify(names).replaceAll(currency, "{0}"));
      return [this.#currencyLayouts.get(key), withoutCode];
    });
    return [maximumFractionDigits, tree];
  }

  #create(options) {
    return new Intl.NumberFormat(this.#locale, { ...FRACTIONS, ...options });
  }

  #formats(options) {
    return ["auto", "always"].map((signDisplay) => this.#create({ ...options, signDisplay }));
  }

  #signs([unsigned, signed], samples, scale) {
    const forms = (format, sign) => {
      const template = (number) => toTemplate(format.formatToParts(sign * scale(number)));
      const withoutCurrency = (part) => (part?.[0] === "currency" ? ["currency"] : part);
      const { exactlyOne, ...templates } = mapValues(samples, (number) => template(number).map(withoutCurrency));
      // French has "mille" for exactly one thousand.
      return exactlyOne?.includes(null) === false ? { ...distinctForms(templates), exactlyOne } : simplify(templates);
    };
    return this.#store.add([forms(unsigned, 1), forms(signed, -1), forms(signed, 1)]);
  }

  #magnitudes(options) {
    const formats = this.#formats({ ...options, notation: "compact", useGrouping: false });
    return count(MAGNITUDE_MAX + 1).map((magnitude) => {
      const shown = toAsciiDigits(findPart(formats[0].formatToParts(3 * 10 ** magnitude), "integer"), this.#digits);
      const exponent = magnitude + 1 - shown.length;
      const samples = { ...this.#compactSamples[shown.length - 1], ...(shown.length === 1 && { exactlyOne: 1 }) };
      return [exponent, this.#signs(formats, samples, (number) => Number(`${number}e${exponent}`))];
    });
  }
}

function isUnit(unit) {
  const simple = Intl.supportedValuesOf("unit");
  return unit.split("-per-").length === 2 && unit.split("-per-").every((half) => simple.includes(half));
}

export function extractNumbers({ store, eachLocale, words }) {
  const currencies = words.includes("currency") && listCurrencies();
  const units = words.includes("unit") && [...Intl.supportedValuesOf("unit"), ...words.filter(isUnit)];
  const locales = eachLocale(Intl.NumberFormat, (locale) => {
    const plain = new Intl.NumberFormat(locale);
    const { numberingSystem } = plain.resolvedOptions();
    const digits = digitsOf(numberingSystem);
    const extractor = new NumberExtractor(store, locale, digits);
    const unitTree = (unit) => store.addTree(UNIT, (display) => extractor.layout({ style: "unit", unit, ...display }));
    const scientific = new Intl.NumberFormat(locale, { notation: "scientific" });
    return {
      numberingSystem,
      digits,
      nan: findPart(plain.formatToParts(NaN), "nan"),
      infinity: findPart(plain.formatToParts(Infinity), "infinity"),
      exponents: [10, 0.1].map((number) => toTemplate(scientific.formatToParts(number)).slice(1, -1)),
      decimal: store.add(extractor.layout({})),
      percent: store.add(extractor.layout({ style: "percent" })),
      currencies: currencies && store.addDictionary(currencies.map((code) => [code, extractor.currency(code)])),
      unknownCurrency: currencies && extractor.currency(UNKNOWN_CURRENCY),
      units: units && store.addDictionary(units.map((unit) => [unit, unitTree(unit)])),
    };
  });
  // Later editions of ECMA-402 apply a currency's fraction digits only in the standard notation.
  const yen = new Intl.NumberFormat("en", { style: "currency", currency: "JPY", notation: "scientific" });
  const resolved = yen.resolvedOptions();
  return {
    locales,
    alwaysUsesCurrencyDigits: resolved.maximumFractionDigits === 0,
    roundingOptions: Object.keys(resolved).filter((name) => /^(rounding|trailing)/.test(name)),
  };
}
