// `Intl.DisplayNames`.
//
// The module `intl:display-names` has the data, which extract/locales.js takes from Node.js when the pack is built.
// store.js describes its format.

import { store } from "intl:display-names";

import { DISPLAY_NAMES } from "./dimensions.js";
import { canonicalTag, negotiate, supportedLocalesOf } from "./negotiation.js";
import { leftOut, readChoice, toOptions, unsupported } from "./options.js";
import { printTag } from "./tag.js";

const CODES = { region: /^([a-z]{2}|\d{3})$/i, script: /^[a-z]{4}$/i, currency: /^[a-z]{3}$/i };

export class DisplayNames {
  #options;
  #names;

  static supportedLocalesOf = supportedLocalesOf;

  constructor(locales, input) {
    const options = toOptions(input);
    const { data, locale } = negotiate(store, locales, options);
    const style = readChoice(options, "style", DISPLAY_NAMES.style, "long");
    const type = readChoice(options, "type", DISPLAY_NAMES.type);
    if (!type) throw new TypeError("The option type is required");
    const fallback = readChoice(options, "fallback", ["code", "none"], "code");
    const languageDisplay = readChoice(options, "languageDisplay", DISPLAY_NAMES.languageDisplay, "dialect");
    this.#options = { locale, style, type, fallback, ...(type === "language" && { languageDisplay }) };
    this.#names = store.walk(data.names, DISPLAY_NAMES, { type, style, languageDisplay });
    if (!this.#names) throw leftOut("display names of this type", `"${type}"`);
  }

  of(input) {
    const { type, fallback } = this.#options;
    let code = `${input}`;
    if (CODES[type]?.test(code) === false) throw new RangeError("invalid_argument");
    if (type === "language") code = printTag(canonicalTag(code));
    // Releases of Node.js disagree about these.
    if (type === "region" && /[a-z]/.test(code))
      throw unsupported("a region in lower case", "convert it to upper case");
    const name = store.lookUp(this.#names, code.toLowerCase());
    if (name) return name;
    // The build tries every code of these forms, so the locale has no name for this one.
    if (type === "region" || type === "currency" || (type === "language" && /^[a-z]{2,3}$/.test(code))) {
      return fallback === "none" ? undefined : code;
    }
    throw unsupported(`the display name of this ${type}`, "look up a common code, or each subtag separately");
  }

  resolvedOptions() {
    return { ...this.#options };
  }

  get [Symbol.toStringTag]() {
    return "Intl.DisplayNames";
  }
}
