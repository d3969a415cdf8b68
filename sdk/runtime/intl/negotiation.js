// Chooses among the locales of a pack. A locale that Node.js knows but the pack lacks is an error, never a fallback.
//
// The module `intl:tags` has the data, which extract/locales.js takes from Node.js when the pack is built. store.js
// describes its format.

import { store } from "intl:tags";

import { readChoice, unsupported } from "./options.js";
import { baseName, parseTag, printKeywords, printTag } from "./tag.js";

const DEFAULT_LOCALE = "en-US";

/** The options that correspond to the keywords of a tag. */
export const KEYWORD_OPTIONS = {
  ca: "calendar",
  co: "collation",
  hc: "hourCycle",
  kf: "caseFirst",
  kn: "numeric",
  nu: "numberingSystem",
};

/** The keywords that select other data, as opposed to other behaviour. */
const DATA_KEYWORDS = ["ca", "co", "nu"];

/** Instances of `Intl.Locale`, which can be used wherever a tag can. */
export const localeObjects = new WeakSet();

/** Parses a tag and replaces deprecated subtags. */
export function canonicalTag(text) {
  const tag = parseTag(text);
  const { aliases } = store.root;
  for (const field of ["language", "script", "region"]) {
    const alias = tag[field] && store.lookUp(aliases, tag[field]);
    if (alias === null) throw unsupported(`the deprecated subtag "${tag[field]}"`, "use its replacement");
    if (alias) tag[field] = alias;
  }
  return tag;
}

export function canonicalTags(locales) {
  if (locales === undefined) return [];
  const list = typeof locales === "string" || localeObjects.has(locales) ? [locales] : Array.from(locales);
  return list.map((locale) => {
    if (typeof locale !== "string" && Object(locale) !== locale) throw new TypeError("A locale must be a string");
    return canonicalTag(`${locale}`);
  });
}

export const canonicalNames = (locales) => [...new Set(canonicalTags(locales).map(printTag))];

const isKnown = ({ language }) => language === "en" || store.root.languages.includes(` ${language} `);

/** Lists the locales that Node.js supports. If this listed only the pack's, callers would silently fall back. */
export const supportedLocalesOf = (locales) => canonicalNames(locales).filter((name) => isKnown(parseTag(name)));

export const missingLocale = (name) =>
  new Error(`the locale "${name}" is not in this pack: add it to \`locales\` under [build] in pack.toml`);

/**
 * Returns the data that `source` has for the first known locale, the locale's resolved name, and the values of the
 * keywords `keys`, for which `options` take precedence over the tag.
 */
export function negotiate(source, locales, options, keys = []) {
  readChoice(options, "localeMatcher", ["lookup", "best fit"]);
  const tag = locales === undefined || locales === DEFAULT_LOCALE ? undefined : canonicalTags(locales).find(isKnown);
  const base = tag ? baseName(tag) : DEFAULT_LOCALE;
  const find = (name) => source.get(source.root.locales[name] ?? 0);
  let data = find(base);
  const values = {};
  const retained = {};
  const selecting = {};
  for (const key of keys) {
    const option = options[KEYWORD_OPTIONS[key]];
    const inTag = tag?.keywords[key] === "" ? "true" : tag?.keywords[key];
    const value = option === undefined ? inTag : `${option}`.toLowerCase();
    if (value === undefined) continue;
    values[key] = value;
    if (value === inTag) retained[key] = value;
    if (DATA_KEYWORDS.includes(key) && value !== data?.[KEYWORD_OPTIONS[key]]) selecting[key] = value;
  }
  const name = base + printKeywords(selecting);
  if (name !== base) data = find(name);
  if (!data) throw missingLocale(name);
  return { data, values, locale: data.locale + printKeywords(retained) };
}
