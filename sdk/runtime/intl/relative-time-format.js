// `Intl.RelativeTimeFormat`.
//
// The module `intl:relative-times` has the data, which extract/phrases.js takes from Node.js when the pack is built.
// store.js describes its format.

import { store } from "intl:relative-times";

import { readDigitOptions, round, toDecimal } from "./decimal.js";
import { RELATIVE_TIME, WIDTHS } from "./dimensions.js";
import { negotiate, supportedLocalesOf } from "./negotiation.js";
import { NumberFormat } from "./number-format.js";
import { joinParts, readChoice, toOptions } from "./options.js";
import { pluralCategory } from "./plural-category.js";

export class RelativeTimeFormat {
  #data;
  #options;
  #numbers;

  static supportedLocalesOf = supportedLocalesOf;

  constructor(locales = undefined, input = undefined) {
    const options = toOptions(input);
    const { data, locale } = negotiate(store, locales, options, ["nu"]);
    const style = readChoice(options, "style", WIDTHS, "long");
    const numeric = readChoice(options, "numeric", ["always", "auto"], "always");
    this.#data = data;
    this.#options = { locale, style, numeric, numberingSystem: data.numberingSystem };
    this.#numbers = new NumberFormat(data.key, { useGrouping: data.useGrouping });
  }

  format(value, unit) {
    return joinParts(this.formatToParts(value, unit));
  }

  formatToParts(value, unitName) {
    const number = +value;
    const unit = `${unitName}`.replace(/s$/, "");
    if (!Number.isFinite(number)) throw new RangeError("Value need to be finite number for Intl.RelativeTimeFormat");
    if (!RELATIVE_TIME.unit.includes(unit)) throw new RangeError(`Invalid unit argument for format() '${unitName}'`);
    const { phrases, past, future } = store.walk(this.#data.patterns, RELATIVE_TIME, { ...this.#options, unit });
    // ICU takes a number within 0.005 of an integer for that integer.
    const nearest = (Math.sign(number) * Math.round(Math.abs(number) * 100)) / 100;
    const phrase = this.#options.numeric === "auto" && phrases[nearest];
    if (phrase) return [{ type: "literal", value: phrase }];
    const decimal = toDecimal(number);
    const rounded = round(decimal, readDigitOptions({ roundingMode: "halfEven" }, 0, 3));
    const forms = decimal.negative ? past : future;
    const digits = this.#numbers.formatToParts(`${rounded.integer}.${rounded.fraction}`);
    return (forms[pluralCategory(this.#data.key, "cardinal", rounded)] ?? forms.other).flatMap((part) =>
      part ? { type: part[0], value: part[1] } : digits.map((digit) => ({ ...digit, unit })),
    );
  }

  resolvedOptions() {
    return { ...this.#options };
  }

  get [Symbol.toStringTag]() {
    return "Intl.RelativeTimeFormat";
  }
}
