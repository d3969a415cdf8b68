// `Intl.Collator`.
//
// The module `intl:collation` has the data, which extract/collation.js takes from Node.js when the pack is built.
// store.js describes its format.

import { store } from "intl:collation";

import { negotiate, supportedLocalesOf } from "./negotiation.js";
import { readBoolean, readChoice, toOptions, unsupported } from "./options.js";
import { Collation } from "./sort-key.js";

const CASE_ORDERS = ["upper", "lower", "false"];

/** Sorting compares each string many times, so a collator remembers sort keys up to this total length. */
const CACHED_KEYS_LENGTH_MAX = 1 << 20;

export class Collator {
  #options;
  #collation;
  #keys = new Map();
  #keysLength = 0;
  #boundCompare;

  static supportedLocalesOf = supportedLocalesOf;

  constructor(locales = undefined, input = undefined) {
    const options = toOptions(input);
    const usage = readChoice(options, "usage", ["sort", "search"], "sort");
    const keywords = {
      localeMatcher: options.localeMatcher,
      collation: options.collation,
      numeric: readBoolean(options, "numeric"),
      caseFirst: readChoice(options, "caseFirst", CASE_ORDERS),
    };
    const { data, locale, values } = negotiate(store, locales, keywords, ["co", "kf", "kn"]);
    if (usage === "search") throw unsupported('usage: "search"', "leave the option out, and set `sensitivity`");
    if (!data.table) throw unsupported(`sorting in "${data.key}"`, 'pass another locale, such as "en"');
    this.#options = {
      locale,
      usage,
      sensitivity: readChoice(options, "sensitivity", ["base", "accent", "case", "variant"], "variant"),
      ignorePunctuation: readBoolean(options, "ignorePunctuation") ?? data.ignorePunctuation,
      collation: data.collation,
      numeric: values.kn === "true",
      caseFirst: CASE_ORDERS.includes(values.kf) ? values.kf : data.caseFirst,
    };
    this.#collation = new Collation(store, store.get(data.table), this.#options);
  }

  get compare() {
    return (this.#boundCompare ??= (first, second) => {
      const left = this.#keys.get(first) ?? this.#sortKey(`${first}`);
      const right = this.#keys.get(second) ?? this.#sortKey(`${second}`);
      return left < right ? -1 : left === right ? 0 : 1;
    });
  }

  resolvedOptions() {
    return { ...this.#options };
  }

  get [Symbol.toStringTag]() {
    return "Intl.Collator";
  }

  #sortKey(text) {
    const key = this.#collation.sortKey(text);
    this.#keysLength += key.length;
    if (this.#keysLength > CACHED_KEYS_LENGTH_MAX) {
      this.#keys.clear();
      this.#keysLength = key.length;
    }
    this.#keys.set(text, key);
    return key;
  }
}
