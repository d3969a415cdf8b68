// `Intl.Locale`.
//
// The module `intl:locales` has the data, which extract/locales.js takes from Node.js when the pack is built. store.js
// describes its format.

import { store } from "intl:locales";

import { KEYWORD_OPTIONS, canonicalTag, localeObjects, missingLocale } from "./negotiation.js";
import { readBoolean, readChoice, toOptions } from "./options.js";
import { baseName, parseTag, printTag } from "./tag.js";

const SUBTAGS = { language: /^([a-z]{2,3}|[a-z]{5,8})$/i, script: /^[a-z]{4}$/i, region: /^([a-z]{2}|\d{3})$/i };

export class Locale {
  #tag;

  constructor(text, input = undefined) {
    if (typeof text !== "string" && Object(text) !== text) throw new TypeError("A locale must be a string");
    const options = toOptions(input);
    const tag = parseTag(`${text}`);
    readChoice(options, "hourCycle", ["h11", "h12", "h23", "h24"]);
    readChoice(options, "caseFirst", ["upper", "lower", "false"]);
    for (const [name, pattern] of Object.entries(SUBTAGS)) {
      if (options[name] === undefined) continue;
      if (!pattern.test(options[name])) throw new RangeError("Incorrect locale information provided");
      tag[name] = options[name];
    }
    for (const [key, name] of Object.entries(KEYWORD_OPTIONS)) {
      if (options[name] !== undefined)
        tag.keywords[key] = `${key === "kn" ? readBoolean(options, name) : options[name]}`;
    }
    this.#tag = canonicalTag(printTag(tag));
    localeObjects.add(this);
  }

  get baseName() {
    return baseName(this.#tag);
  }

  get numeric() {
    return this.#tag.keywords.kn === "";
  }

  maximize() {
    return this.#withSubtags(0);
  }

  minimize() {
    return this.#withSubtags(1);
  }

  toString() {
    return printTag(this.#tag);
  }

  get [Symbol.toStringTag]() {
    return "Intl.Locale";
  }

  #withSubtags(index) {
    const likely = store.lookUp(store.root.likelySubtags, this.baseName);
    if (!likely) throw missingLocale(this.baseName);
    const { language, script, region } = parseTag(likely[index]);
    return new Locale(printTag({ ...this.#tag, language, script, region }));
  }

  #information(name) {
    const data = store.get(store.root.locales[this.toString()] ?? 0);
    if (!data) throw missingLocale(this.toString());
    return data[name] && JSON.parse(JSON.stringify(data[name]));
  }

  static {
    const define = (name, descriptor) =>
      Object.defineProperty(Locale.prototype, name, { ...descriptor, configurable: true });
    const getter = (name, read) =>
      define(name, {
        get() {
          return read(this);
        },
      });
    for (const name in SUBTAGS) getter(name, (locale) => locale.#tag[name]);
    for (const [key, name] of Object.entries(KEYWORD_OPTIONS)) {
      if (key !== "kn") getter(name, (locale) => locale.#tag.keywords[key]);
    }
    // Depending on the release of Node.js, these are properties such as `weekInfo` or methods such as `getWeekInfo`.
    for (const name of store.root.members) {
      function value() {
        return this.#information(name);
      }
      define(name, name.startsWith("get") ? { value, writable: true } : { get: value });
    }
  }
}
