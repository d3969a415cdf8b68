// Extracts what is known about locales themselves: their aliases, likely subtags, conventions and names.

import { DISPLAY_NAMES } from "../dimensions.js";
import { listCurrencies } from "./numbers.js";
import { LETTERS, allWords, count } from "./probe.js";

const listLanguages = () => [...allWords(LETTERS, 2), ...allWords(LETTERS, 3)];
const listRegions = () => [...allWords(LETTERS, 2), ...allWords(count(10), 3)].map((code) => code.toUpperCase());

const DATE_TIME_FIELDS = "era year quarter month weekOfYear weekday day dayPeriod hour minute second timeZoneName";

/** Tags that are common although their region or script is not the most likely one of their language. */
const COMMON_TAGS = `ar-EG ar-SA de-AT de-CH en-AU en-CA en-GB en-IE en-IN en-NZ en-SG en-ZA es-419 es-AR es-CO es-MX
  es-US fr-BE fr-CA fr-CH it-CH nl-BE pt-PT sr-Latn zh-HK zh-Hans zh-Hant zh-TW`.split(/\s+/);

/** Lists each two-letter language, alone and with its most likely region, and other tags that a pack may meet. */
function listTags(locales) {
  const languages = Intl.DateTimeFormat.supportedLocalesOf(allWords(LETTERS, 2));
  const withRegions = languages.map((language) => `${language}-${new Intl.Locale(language).maximize().region}`);
  const own = locales.map((locale) => new Intl.Locale(locale).baseName);
  return [
    ...new Set([...languages, ...withRegions.filter((tag) => !tag.endsWith("undefined")), ...COMMON_TAGS, ...own]),
  ];
}

export function extractTags({ store, cached }) {
  const { languages, aliases } = cached("subtags", () => {
    const canonical = (tag) => Intl.getCanonicalLocales(tag)[0];
    // An alias is `null` if its replacement affects, or depends on, the other subtags.
    const languageAliases = listLanguages().map((code) => [code, /-/.test(canonical(code)) ? null : canonical(code)]);
    const regionAliases = listRegions().map((code) => {
      const regions = new Set(
        ["en", "hy", "sk", "sl", "sr-Latn", "uk"].map((tag) => canonical(`${tag}-${code}`).split("-").at(-1)),
      );
      return [code, regions.size === 1 ? [...regions][0] : null];
    });
    const current = languageAliases.filter(([code, alias]) => code === alias).map(([code]) => code);
    return {
      languages: current.filter((code) => Intl.DateTimeFormat.supportedLocalesOf(code).length > 0),
      aliases: [...languageAliases, ...regionAliases].filter(([code, alias]) => code !== alias),
    };
  });
  return { languages: ` ${languages.join(" ")} `, aliases: store.addDictionary(aliases) };
}

export function extractLocales({ store, locales }) {
  const pattern = /^(get)?(calendars|collations|hourCycles|numberingSystems|textInfo|timeZones|weekInfo)$/i;
  const members = Object.getOwnPropertyNames(Intl.Locale.prototype).filter((name) => pattern.test(name));
  const describe = (locale) =>
    Object.fromEntries(members.map((name) => [name, name.startsWith("get") ? locale[name]() : locale[name]]));
  const likelySubtags = listTags(locales).flatMap((tag) => {
    const likely = [new Intl.Locale(tag).maximize().baseName, new Intl.Locale(tag).minimize().baseName];
    return [tag, likely[0]].map((name) => [name, likely]);
  });
  return {
    members,
    likelySubtags: store.addDictionary(likelySubtags),
    locales: Object.fromEntries(locales.map((tag) => [tag, store.add(describe(new Intl.Locale(tag)))])),
  };
}

export function extractDisplayNames({ store, locales, eachLocale, words }) {
  const listers = {
    language() {
      const names = new Intl.DisplayNames("en", { type: "language", fallback: "none" });
      const isCurrent = (code) => Intl.getCanonicalLocales(code)[0] === code;
      return [...listLanguages().filter((code) => names.of(code) && isCurrent(code)), ...listTags(locales)];
    },
    region: listRegions,
    script: () => ["Hans", "Hant", ...listTags(locales).flatMap((tag) => new Intl.Locale(tag).maximize().script ?? [])],
    currency: listCurrencies,
    calendar: () => Intl.supportedValuesOf("calendar"),
    dateTimeField: () => DATE_TIME_FIELDS.split(" "),
  };
  const codes = Object.fromEntries(words.map((type) => [type, listers[type]()]));
  const extract = (locale) => ({
    names: store.addTree(DISPLAY_NAMES, (options) => {
      if (!codes[options.type]) return null;
      const names = new Intl.DisplayNames(locale, { ...options, fallback: "none" });
      const entries = codes[options.type].map((code) => [code.toLowerCase(), names.of(code)]);
      return store.addDictionary(entries.filter(([, name]) => name));
    }),
  });
  return { locales: eachLocale(Intl.NumberFormat, extract) };
}

export function extractValues({ store }) {
  const keys = ["calendar", "collation", "currency", "numberingSystem", "timeZone", "unit"];
  return Object.fromEntries(keys.map((key) => [key, store.add(Intl.supportedValuesOf(key))]));
}
