// Applies the plural rules of CLDR, the Unicode locale data. extract/phrases.js generates `intl:plurals` for the pack.

import { rules } from "intl:plurals";

import { unsupported } from "./options.js";

/** Returns the category of a rounded decimal. `type` is `cardinal` or `ordinal`. */
export function pluralCategory(localeKey, type, { integer, fraction }) {
  const rule = rules[localeKey][type];
  if (!rule) throw unsupported(`choosing a plural form in "${localeKey}"`, "build with another release of Node.js");
  return rule(fraction ? `${integer}.${fraction}` : integer);
}
