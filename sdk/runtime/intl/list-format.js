// `Intl.ListFormat`.
//
// The module `intl:lists` has the data, which extract/phrases.js takes from Node.js when the pack is built. store.js
// describes its format.

import { store } from "intl:lists";

import { LIST } from "./dimensions.js";
import { negotiate, supportedLocalesOf } from "./negotiation.js";
import { joinParts, readChoice, toOptions } from "./options.js";

/** In Spanish and Hebrew, the last conjunction depends on the word after it. */
function adapt(conjunction, word, locale) {
  if (/^es\b/.test(locale)) {
    if (/^(i|hi(?![ae]))/i.test(word)) return conjunction.replace(" y ", " e ");
    if (/^(h?o|8|11( |$))/i.test(word)) return conjunction.replace(" o ", " u ");
  }
  const needsHyphen = /^he\b/.test(locale) && conjunction.endsWith("\u05d5") && /^\P{Script=Hebrew}/u.test(word);
  return needsHyphen ? `${conjunction}-` : conjunction;
}

export class ListFormat {
  #options;
  #patterns;

  static supportedLocalesOf = supportedLocalesOf;

  constructor(locales = undefined, input = undefined) {
    const options = toOptions(input);
    const { data, locale } = negotiate(store, locales, options);
    const type = readChoice(options, "type", LIST.type, "conjunction");
    this.#options = { locale, type, style: readChoice(options, "style", LIST.style, "long") };
    this.#patterns = store.walk(data.patterns, LIST, this.#options);
  }

  format(list) {
    return joinParts(this.formatToParts(list));
  }

  formatToParts(list = []) {
    const items = [...list];
    if (items.some((item) => typeof item !== "string")) throw new TypeError("A list must contain only strings");
    if (items.length < 2) return items.map((value) => ({ type: "element", value }));
    const texts = items.length === 2 ? this.#patterns.pair : this.#patterns.longer;
    const parts = items.flatMap((value, index) => {
      const isLast = index === items.length - 1;
      const before = isLast ? adapt(texts.at(-2), value, this.#options.locale) : texts[Math.min(index, 2)];
      return [
        { type: "literal", value: before },
        { type: "element", value },
      ];
    });
    return [...parts, { type: "literal", value: texts.at(-1) }].filter(({ value }) => value);
  }

  resolvedOptions() {
    return { ...this.#options };
  }

  get [Symbol.toStringTag]() {
    return "Intl.ListFormat";
  }
}
