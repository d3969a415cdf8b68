// Extracts plural rules, and the patterns of lists and relative times.

import * as cardinals from "make-plural/cardinals";
import * as ordinals from "make-plural/ordinals";

import { LIST, RELATIVE_TIME } from "../dimensions.js";
import { PLURAL_SAMPLES, distinctForms, findPart, mapValues, pluralSamples, toTemplate } from "./probe.js";

/** Returns the source of a function that agrees with Node.js. Rules are code, so they come from `make-plural`. */
function findRule(locale, type) {
  const functions = type === "cardinal" ? cardinals : ordinals;
  const expected = new Intl.PluralRules(locale, { type });
  const samples = type === "cardinal" ? PLURAL_SAMPLES : PLURAL_SAMPLES.filter(Number.isInteger);
  const { language } = new Intl.Locale(locale);
  const agrees = (rule) => rule && samples.every((number) => rule(`${number}`) === expected.select(number));
  return `${[functions[language], functions[`${language}_PT`], () => "other"].find(agrees)}`;
}

export function extractPlurals({ locales, eachLocale }) {
  const rules = locales.map(
    (locale) => `"${locale}": { cardinal: ${findRule(locale, "cardinal")}, ordinal: ${findRule(locale, "ordinal")} }`,
  );
  const resolve = (locale, type) => new Intl.PluralRules(locale, { type }).resolvedOptions();
  const recent = ["notation", "roundingIncrement", "roundingMode", "roundingPriority", "trailingZeroDisplay"];
  return {
    source: `export const rules = { ${rules.join(",\n")} };`,
    unreported: recent.filter((name) => !(name in resolve("en"))),
    locales: eachLocale(Intl.PluralRules, (locale) => {
      const samples = pluralSamples(locale);
      const plurals = new Intl.PluralRules(locale);
      return {
        categories: mapValues({ cardinal: 0, ordinal: 0 }, (_, type) => resolve(locale, type).pluralCategories),
        ranges: mapValues(samples, (start) => mapValues(samples, (end) => plurals.selectRange(start, end))),
      };
    }),
  };
}

export function extractLists({ store, eachLocale }) {
  const locales = eachLocale(Intl.ListFormat, (locale) => ({
    patterns: store.addTree(LIST, (options) => {
      // A Hebrew letter leaves the conjunctions of both Hebrew and Spanish in their basic form.
      const around = (length) =>
        new Intl.ListFormat(locale, options).format(Array(length).fill("\u05ea")).split("\u05ea");
      return { pair: around(2), longer: around(4) };
    }),
  }));
  return { locales };
}

export function extractRelativeTimes({ store, eachLocale }) {
  const locales = eachLocale(Intl.RelativeTimeFormat, (locale) => {
    const samples = pluralSamples(locale);
    const patterns = store.addTree(RELATIVE_TIME, ({ style, unit }) => {
      const [always, auto] = ["always", "auto"].map(
        (numeric) => new Intl.RelativeTimeFormat(locale, { style, numeric }),
      );
      const forms = (sign) =>
        distinctForms(mapValues(samples, (number) => toTemplate(always.formatToParts(sign * number, unit))));
      const phrases = [-2, -1, 0, 1, 2]
        .filter((number) => !findPart(auto.formatToParts(number, unit), "integer"))
        .map((number) => [number, auto.format(number, unit)]);
      return { phrases: Object.fromEntries(phrases), past: forms(-1), future: forms(1) };
    });
    const format = new Intl.RelativeTimeFormat(locale);
    const useGrouping = findPart(format.formatToParts(1000, "day"), "group") ? "always" : "min2";
    return { numberingSystem: format.resolvedOptions().numberingSystem, useGrouping, patterns };
  });
  return { locales };
}
