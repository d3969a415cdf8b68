// `Intl.PluralRules`.
//
// The module `intl:plurals` has the data, which extract/phrases.js takes from Node.js when the pack is built. store.js
// describes its format.

import { store } from "intl:plurals";

import { readDigitOptions, round, toDecimal } from "./decimal.js";
import { negotiate, supportedLocalesOf } from "./negotiation.js";
import { readChoice, toOptions, unsupported } from "./options.js";
import { pluralCategory } from "./plural-category.js";

export class PluralRules {
  #data;
  #type;
  #digits;

  static supportedLocalesOf = supportedLocalesOf;

  constructor(locales = undefined, input = undefined) {
    const options = toOptions(input);
    this.#data = negotiate(store, locales, options).data;
    this.#type = readChoice(options, "type", ["cardinal", "ordinal"], "cardinal");
    if ((options.notation ?? "standard") !== "standard") throw unsupported("`notation` for plurals", "leave it out");
    this.#digits = readDigitOptions(options, 0, 3);
  }

  select(value) {
    const decimal = toDecimal(+value);
    return decimal.special ? "other" : pluralCategory(this.#data.key, this.#type, round(decimal, this.#digits));
  }

  selectRange(start, end) {
    if (start === undefined || end === undefined) throw new TypeError("A range needs a start and an end");
    if (Number.isNaN(+start) || Number.isNaN(+end)) throw new RangeError("A range cannot start or end with NaN");
    if (this.#type === "ordinal") throw unsupported("a range of ordinals", "select the form of its end");
    return this.#data.ranges[this.select(start)][this.select(end)];
  }

  resolvedOptions() {
    const pluralCategories = [...this.#data.categories[this.#type]];
    const all = {
      locale: this.#data.locale,
      type: this.#type,
      notation: "standard",
      ...this.#digits,
      pluralCategories,
    };
    return Object.fromEntries(Object.entries(all).filter(([name]) => !store.root.unreported.includes(name)));
  }

  get [Symbol.toStringTag]() {
    return "Intl.PluralRules";
  }
}
