// Helpers for the extractors, which learn the formats of a locale at build time by probing the `Intl` of Node.js.
//
// See index.js for why.

const NUMBER_PARTS = ["integer", "group", "decimal", "fraction"];

export const LETTERS = [..."abcdefghijklmnopqrstuvwxyz"];

export const count = (length) => Array.from({ length }, (_, index) => index);

/** Returns every string of `length` characters from `alphabet`. */
export const allWords = (alphabet, length) =>
  length === 0 ? [""] : allWords(alphabet, length - 1).flatMap((word) => alphabet.map((letter) => word + letter));

/** Returns every combination of the values that `dimensions` lists for each option. */
export const combinations = (dimensions) =>
  Object.entries(dimensions).reduce(
    (all, [name, values]) => all.flatMap((options) => values.map((value) => ({ ...options, [name]: value }))),
    [{}],
  );

export const mapValues = (object, map) =>
  Object.fromEntries(Object.entries(object).map(([key, value]) => [key, map(value, key)]));

export const findPart = (parts, type) => parts.find((part) => part.type === type)?.value;

/** Returns the ten digits of a numbering system, or `null` for the Latin one. */
export function digitsOf(numberingSystem) {
  return numberingSystem === "latn" ? null : count(10).map(new Intl.NumberFormat("en", { numberingSystem }).format);
}

export const toAsciiDigits = (text, digits) =>
  digits
    ? [...text].map((character) => (digits.includes(character) ? digits.indexOf(character) : character)).join("")
    : text;

/** Converts parts to `[type, text]` pairs, with one `null` in place of the number. */
export const toTemplate = (parts) =>
  parts
    .map(({ type, value }) => (NUMBER_PARTS.includes(type) ? null : [type, value]))
    .filter((part, index, all) => part || all[index - 1] !== null);

/** Numbers that cover every plural category of every language. */
export const PLURAL_SAMPLES = [...count(200).slice(2), 1, 0, 1000, 1e6, ...count(30).map((tenths) => tenths / 10)];

/** Returns the first of `numbers` in each plural category. */
export function pluralSamples(locale, numbers = PLURAL_SAMPLES) {
  const rules = new Intl.PluralRules(locale);
  const samples = {};
  for (const number of numbers) samples[rules.select(number)] ??= number;
  return samples;
}

/** Drops the plural forms that equal `other`. */
export function distinctForms(forms) {
  const other = forms.other ?? Object.values(forms)[0];
  const distinct = Object.entries(forms).filter(([, form]) => JSON.stringify(form) !== JSON.stringify(other));
  return { ...Object.fromEntries(distinct), other };
}
