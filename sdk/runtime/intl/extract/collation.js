// Derives a table of collation elements from the order in which Node.js sorts characters.
//
// The characters and contractions are sorted, and those that differ only in accents or case share a primary weight.
// One that sorts between `x` and `x` followed by the last character is an expansion that starts with `x`, as "æ" is.
// Its lower weights follow from comparing it with its spelling in plain letters. The table is then tested against
// Node.js, and a locale whose rules do not fit this model gets none.
//
// A *collation element* has three weights: the primary one tells letters apart, the secondary one accents, and the
// tertiary one case. A *contraction* is a sequence that sorts as one letter, such as "ch" in Czech, and an *expansion*
// is a character that sorts as several.

import { COMMON, Collation, PAGE_SIZE } from "../sort-key.js";
import { Store } from "../store.js";
import { LETTERS, allWords, combinations, count } from "./probe.js";

/** Has the highest primary weight in CLDR. */
const LAST = "\uffff";
/** The combining grapheme joiner is ignored, except that it prevents a contraction. */
const SEPARATOR = "\u034f";
/** Leaves room between the weights of real characters for those that only occur in expansions. */
const GAP = 32;
const EXPANSION_LENGTH_MAX = 20;
const TEST_PAIRS = 4000;

/** The first and last code points of each block: most of the Basic Multilingual Plane, and emoji. */
const BLOCKS = [
  [0, 0x31ff],
  [0x4e00, 0x9fff],
  [0xa640, 0xa7ff],
  [0xf900, 0xfb4f],
  [0xfe00, 0xfe6f],
  [0xfeff, 0xfffd],
  [0x1f1e6, 0x1f1ff],
  [0x1f300, 0x1faff],
  [0xe0020, 0xe007f],
];

const span = ([first, last]) => count(last - first + 1).map((index) => String.fromCodePoint(first + index));

/** Returns the index of the last item for which `isAtMost` holds, or -1. */
function bisect(items, isAtMost) {
  let low = -1;
  for (let high = items.length; high - low > 1;) {
    const middle = (low + high) >> 1;
    if (isAtMost(items[middle])) low = middle;
    else high = middle;
  }
  return low;
}

/** Splits sorted strings into runs that `compare` finds equal. */
function runs(sorted, compare) {
  const result = [];
  for (const item of sorted) {
    if (result.length > 0 && compare(result.at(-1)[0], item) === 0) result.at(-1).push(item);
    else result.push([item]);
  }
  return result;
}

function findContractions(characters, compare) {
  const letters = [...LETTERS, ...LETTERS.map((letter) => letter.toUpperCase())];
  const decompositions = characters
    .map((character) => character.normalize("NFD"))
    .filter((text) => [...text].length > 1);
  // Thai and Lao vowels that are written before a consonant sort after it.
  const vowels = [...span([0xe40, 0xe44]), ...span([0xec0, 0xec4])];
  const reordered = vowels.flatMap((vowel) => span([0xe01, 0xeae]).map((consonant) => vowel + consonant));
  const marked = letters.flatMap((letter) => [...span([0x300, 0x331]), "\u00b7", "'"].map((mark) => letter + mark));
  const contracts = (text) =>
    [...text].every((_, index, all) => index === 0 || compare(text, all.toSpliced(index, 0, SEPARATOR).join("")) !== 0);
  // Croatian has "dž".
  const pairs = allWords(letters, 2).flatMap((pair) => [pair, `${pair}\u030c`]);
  const found = [...pairs, ...decompositions, ...reordered, ...marked].filter(contracts);
  // Hungarian has "dzs", and doubles a contraction as "ccs".
  const digraphs = found.filter((text) => /^[a-z]+$/i.test(text));
  const longer = digraphs.flatMap((text) => letters.map((letter) => text + letter)).filter(contracts);
  const doubled = [...digraphs, ...longer].flatMap((text) => letters.map((letter) => letter + text)).filter(contracts);
  return [...new Set([...found, ...longer, ...doubled])];
}

/** Returns the elements of each character and contraction. */
function deriveElements(locale, characters) {
  const [base, accent, byCase, variant] = ["base", "accent", "case", "variant"].map(
    (sensitivity) => new Intl.Collator(locale, { sensitivity, caseFirst: "false", ignorePunctuation: false }).compare,
  );
  const units = [
    ...characters.filter((text) => text === text.normalize("NFD")),
    ...findContractions(characters, variant),
  ];
  const [ignorable, ...groups] = runs(units.sort(variant), base);
  const elements = new Map();
  const spell = (pieces) => pieces.join(SEPARATOR);

  const [invisible, ...marks] = runs(ignorable, accent);
  for (const unit of invisible) if (variant(unit, "") === 0) elements.set(unit, []);
  const markWeight = (index) => COMMON + (index + 2) * GAP;
  marks.forEach((mark, index) =>
    runs(mark, variant).forEach((same, rank) => {
      for (const unit of same) elements.set(unit, [[0, markWeight(index), COMMON + rank]]);
    }),
  );

  const letters = [];
  const expansions = [];
  let primary = 1;
  for (const group of groups) {
    if (letters.length > 0 && base(group[0], spell([letters.at(-1).text, LAST])) < 0) {
      expansions.push(group);
      continue;
    }
    // Numbers get the unused weight before that of zero.
    primary += group.includes("0") ? 2 : 1;
    const accents = runs(group, accent);
    const unaccented = accents.find((units) => units.some((unit) => /^[a-z]$/.test(unit))) ?? accents[0];
    const variants = runs(unaccented, variant).map(([unit]) => unit);
    letters.push({ text: variants[0], primary, variants, group });
  }

  function assign(group, spelling) {
    const texts = spelling.map(({ text }) => text);
    let unnamedAccents = 0;
    for (const [accentRank, sameAccent] of runs(group, accent).entries()) {
      const [first] = sameAccent;
      const plain = spelling.map((letter) => [letter.primary, COMMON, COMMON]);
      let pieces = texts;
      if (accent(first, spell(texts)) < 0) {
        pieces = undefined;
        plain[0][1] = accentRank + 1;
      } else if (accent(first, spell(texts)) > 0) {
        const withMark = (position, [mark]) => texts.toSpliced(position, 0, mark);
        const fits = (position, mark) => accent(spell(withMark(position, mark)), first) <= 0;
        const position = count(texts.length).find((index) => fits(index + 1, marks[0])) + 1 || texts.length;
        const index = bisect(marks, (mark) => fits(position, mark));
        const isExact = index >= 0 && accent(spell(withMark(position, marks[index])), first) === 0;
        pieces = isExact ? withMark(position, marks[index]) : undefined;
        plain.splice(position, 0, [0, markWeight(index) + (isExact ? 0 : ++unnamedAccents), COMMON]);
      }
      runs(sameAccent, variant).forEach((same, rank) => {
        const order = (text) => variant(spell([text, ...pieces.slice(1)]), same[0]);
        const index = pieces
          ? Math.max(
              0,
              bisect(spelling[0].variants, (text) => order(text) <= 0),
            )
          : 0;
        const isExact = pieces && order(spelling[0].variants[index]) === 0;
        const tertiary = COMMON + index * GAP + (isExact ? 0 : rank + 1);
        const weights = plain.map((element) => [...element]);
        weights[0][2] = tertiary;
        // The letters of an expansion are in upper case up to the last one that its case level distinguishes.
        const upper = spelling.map(({ variants }) => variants.find((text) => byCase(text, variants[0]) > 0));
        const cased = (length) => spell(texts.map((text, position) => (position < length && upper[position]) || text));
        const uppers = count(texts.length + 1).find((length) => byCase(cased(length), same[0]) >= 0) ?? texts.length;
        for (const element of weights.filter(([weight]) => weight).slice(0, uppers)) element.push(1);
        for (const unit of same) elements.set(unit, weights);
      });
    }
  }

  for (const letter of letters) {
    if (letter.group.length === 1) elements.set(letter.text, [[letter.primary, COMMON, COMMON]]);
    else assign(letter.group, [letter]);
  }
  for (const group of expansions) {
    const spelling = [];
    const order = (...more) => base(spell([...spelling, ...more].map(({ text }) => text)), group[0]);
    while (order() < 0 && spelling.length < EXPANSION_LENGTH_MAX) {
      spelling.push(
        letters[
          Math.max(
            0,
            bisect(letters, (letter) => order(letter) <= 0),
          )
        ],
      );
    }
    if (order() === 0) assign(group, spelling);
  }

  const ignoring = new Intl.Collator(locale, { ignorePunctuation: true });
  // In Thai, some releases ignore punctuation whatever the option says, and then none of it has a primary weight.
  const variableMax = letters[bisect(letters, ({ text }) => ignoring.compare(text, "") === 0)]?.primary ?? 0;
  return { elements, variableMax, reversesAccents: accent("c\u00f4te", "cot\u00e9") < 0 };
}

function storeTable(store, { elements, ...settings }) {
  const pages = new Map();
  const contractions = {};
  for (const [unit, weights] of elements) {
    const [first, ...rest] = unit;
    const code = first.codePointAt(0);
    const page = Math.floor(code / PAGE_SIZE);
    if (rest.length > 0) (contractions[first] ??= {})[rest.join("")] = weights;
    else (pages.get(page) ?? pages.set(page, []).get(page))[code % PAGE_SIZE] = weights;
  }
  // A plain letter is stored relative to its page, so that locales can share the pages that they do not reorder.
  const isPlain = (weights) => weights?.length === 1 && `${weights[0].slice(1)}` === `${COMMON},${COMMON}`;
  const entries = [...pages].map(([page, characters]) => {
    const origin = characters.find(isPlain)?.[0][0] ?? 0;
    const relative = characters.map((weights) => (isPlain(weights) ? weights[0][0] - origin : weights));
    return [`${page}`, [origin, store.add(relative)]];
  });
  const numberPrimary = elements.get("0")[0][0] - 1;
  const hasDigraphs = [...elements.keys()].some((unit) => /^.[ -~]/su.test(unit));
  return {
    ...settings,
    numberPrimary,
    hasDigraphs,
    pages: store.addDictionary(entries),
    contractions: store.add(contractions),
  };
}

/** Compares pairs of similar strings, made of common characters and the locale's contractions. */
function agrees(locale, store, table, elements) {
  const contractions = [...elements.keys()].filter((unit) => /^[a-z]./i.test(unit));
  const common = [...span([0x20, 0x7e]), ...span([0xc0, 0x17e]), ...span([0x410, 0x44f]), ...contractions];
  const alphabet = common.filter((unit) => !/[\u0138-\u0140\u0149]/.test(unit)).sort(new Intl.Collator(locale).compare);
  let state = 1;
  const random = (limit) => (state = (state * 48_271) % 0x7fff_ffff) % limit;
  const variants = combinations({ sensitivity: ["base", "accent", "variant"], numeric: [false, true] });
  const collators = variants.map((options) => new Intl.Collator(locale, options));
  const collations = collators.map((collator) => new Collation(store, table, collator.resolvedOptions()));
  return count(TEST_PAIRS).every((round) => {
    const collator = collators[round % collators.length];
    const indices = count(1 + random(3)).map(() => random(alphabet.length - 4));
    const pair = count(2).map(() => indices.map((index) => alphabet[index + random(4)]).join(""));
    const [left, right] = pair.map((text) => collations[round % collations.length].sortKey(text));
    return collator.compare(...pair) === (left < right ? -1 : Number(left > right));
  });
}

export function extractCollation({ store, eachLocale }) {
  const assigned = BLOCKS.flatMap(span).filter((character) => /\P{Cn}/u.test(character));
  const locales = eachLocale(Intl.Collator, (key) => {
    const { locale, collation, caseFirst, ignorePunctuation } = new Intl.Collator(key).resolvedOptions();
    // In Japanese, the weights of length and iteration marks depend on the character before them.
    const isContextual = (character) => /^ja\b/.test(locale) && /[\u309d\u309e\u30fc-\u30fe\uff70]/.test(character);
    const derived = deriveElements(
      locale,
      assigned.filter((character) => !isContextual(character)),
    );
    const table = storeTable(store, derived);
    const isRight = agrees(locale, new Store(store.text), table, derived.elements);
    return { collation, caseFirst, ignorePunctuation, table: isRight && store.add(table) };
  });
  return { locales };
}
