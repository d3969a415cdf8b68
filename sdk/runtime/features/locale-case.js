// Case conversion for a locale. Only a few languages have rules of their own.

import { install } from "../install.js";
import { unsupported } from "../intl/options.js";
import { parseTag } from "../intl/tag.js";

const TURKIC = ["tr", "az"];

/** By language, the characters whose conversion depends on rules that are not implemented. */
const SPECIAL_UPPER = { el: /[\u0370-\u03ff\u1f00-\u1fff]/, hy: /\u0587/, lt: /\u0307/ };
const SPECIAL_LOWER = { lt: /[\u00cc\u00cd\u0128\u0300-\u036f]/ };

function languageFor(text, locales, special) {
  const [locale = "en"] = Array.isArray(locales) ? locales : [locales];
  const { language } = parseTag(`${locale}`);
  if (special[language]?.test(text)) {
    throw unsupported(`changing the case of this text in "${language}"`, "use toUpperCase or toLowerCase");
  }
  return language;
}

function toLocaleUpperCase(locales = undefined) {
  const text = String.prototype.concat.call(this);
  const isTurkic = TURKIC.includes(languageFor(text, locales, SPECIAL_UPPER));
  return (isTurkic ? text.replaceAll("i", "\u0130") : text).toUpperCase();
}

function toLocaleLowerCase(locales = undefined) {
  const text = String.prototype.concat.call(this);
  const isTurkic = TURKIC.includes(languageFor(text, locales, SPECIAL_LOWER));
  return (isTurkic ? text.replace(/\u0130|I\u0307/g, "i").replaceAll("I", "\u0131") : text).toLowerCase();
}

install({ toLocaleUpperCase, toLocaleLowerCase }, String.prototype);
