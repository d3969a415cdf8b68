// `Intl.Segmenter`, for graphemes.

import { graphemeSegments } from "unicode-segmenter/grapheme";

import { canonicalTags, supportedLocalesOf } from "./negotiation.js";
import { readChoice, toOptions, unsupported } from "./options.js";
import { baseName } from "./tag.js";

export class Segmenter {
  #locale;

  static supportedLocalesOf = supportedLocalesOf;

  constructor(locales = undefined, options = undefined) {
    // Graphemes are the same in every locale.
    this.#locale = baseName(canonicalTags([...supportedLocalesOf(locales), "en-US"])[0]);
    const granularity = readChoice(toOptions(options), "granularity", ["grapheme", "word", "sentence"], "grapheme");
    if (granularity !== "grapheme") throw unsupported(`segmenting by ${granularity}`, "use a regular expression");
  }

  segment(text) {
    const input = `${text}`;
    return {
      *[Symbol.iterator]() {
        for (const { segment, index } of graphemeSegments(input)) yield { segment, index, input };
      },
      containing(position) {
        const target = Math.trunc(position) || 0;
        for (const found of this)
          if (found.index <= target && target < found.index + found.segment.length) return found;
        return undefined;
      },
    };
  }

  resolvedOptions() {
    return { locale: this.#locale, granularity: "grapheme" };
  }

  get [Symbol.toStringTag]() {
    return "Intl.Segmenter";
  }
}
