// Computes sort keys as the Unicode Collation Algorithm does. extract/collation.js describes the table.
//
// `Intl.Collator` compares these keys. A character's *primary* weight tells letters apart, its *secondary* one accents,
// and its *tertiary* one case. A *contraction* is a sequence that sorts as one letter, such as "ch" in Czech.

import { unsupported } from "./options.js";

export const PAGE_SIZE = 64;

/** The secondary and tertiary weight of a plain lowercase letter. Pinyin's tones sort before it. */
export const COMMON = 16;

/** Added to a tertiary weight to move a character after those of the other case. */
const LATER_CASE = 0x4000;

const { fromCharCode } = String;

/** The only character of the highest combining class. */
const HIGHEST_CLASS = "\u0345";

/** Whether both characters combine, and the first has the higher class. */
const reorders = (first, second) => (first + second).normalize("NFD") !== first + second;

export class Collation {
  #store;
  #table;
  #contractions;
  #options;
  /** What each character adds to the levels of a key. */
  #weights = new Map();

  constructor(store, table, options) {
    this.#store = store;
    this.#table = table;
    this.#contractions = store.get(table.contractions);
    this.#options = options;
  }

  /** Returns a string that compares by code unit as `text` does in this collation. */
  sortKey(text) {
    const { sensitivity, numeric } = this.#options;
    const characters = /^[ -~]*$/.test(text) ? text.split("") : [...text.normalize("NFD")];
    const weightsByCharacter = this.#weights;
    const contractions = this.#contractions;
    let primaries = "";
    let secondaries = "";
    let tertiaries = "";
    let isIgnoring = false;
    for (let index = 0; index < characters.length; index++) {
      const character = characters[index];
      let weights = weightsByCharacter.get(character) ?? this.#load(character);
      if (numeric && weights.isDigit) weights = this.#takeNumber(characters, index);
      else if (contractions[character]) weights = this.#takeContraction(characters, index) ?? weights;
      // The accents of ignored punctuation are ignored too.
      if (isIgnoring && !weights.hasPrimary) continue;
      isIgnoring = weights.endsIgnored;
      primaries += weights.primaries;
      secondaries += weights.secondaries;
      tertiaries += weights.tertiaries;
    }
    if (sensitivity === "base") return primaries;
    if (sensitivity === "case") return `${primaries}\0${tertiaries}`;
    if (this.#table.reversesAccents) secondaries = secondaries.split("").reverse().join("");
    return `${primaries}\0${secondaries}\0${sensitivity === "accent" ? "" : tertiaries}`;
  }

  /** Applies the options to collation elements, each of which is `[primary, secondary, tertiary, isUpperCase]`. */
  #weigh(elements) {
    const { sensitivity, caseFirst, ignorePunctuation } = this.#options;
    const weights = { primaries: "", secondaries: "", tertiaries: "", hasPrimary: false, endsIgnored: false };
    for (const [primary, secondary, tertiary, isUpperCase] of elements) {
      if (primary) {
        weights.hasPrimary = true;
        weights.endsIgnored = ignorePunctuation && primary <= this.#table.variableMax;
      }
      if (weights.endsIgnored) continue;
      const isLater = primary && caseFirst === "upper" ? !isUpperCase : isUpperCase;
      if (primary) weights.primaries += fromCharCode(primary);
      weights.secondaries += fromCharCode(secondary);
      if (sensitivity !== "case") {
        weights.tertiaries += fromCharCode(tertiary + (isLater && caseFirst !== "false" ? LATER_CASE : 0));
      } else if (primary) {
        weights.tertiaries += isLater ? "b" : "a";
      }
    }
    return weights;
  }

  /** Removes the other digits of the number that starts at `index`, and returns its weights. */
  #takeNumber(characters, index) {
    if (characters[index] > "9") throw unsupported("numeric sorting of digits other than 0-9", "convert them first");
    let end = index + 1;
    while (characters[end] >= "0" && characters[end] <= "9") end++;
    let digits = characters[index] + characters.splice(index + 1, end - index - 1).join("");
    while (digits[0] === "0") digits = digits.slice(1);
    const zero = this.#weights.get("0") ?? this.#load("0");
    return { ...zero, primaries: fromCharCode(this.#table.numberPrimary, digits.length + 1) + digits };
  }

  /** If a contraction starts at `index`, removes its other characters and returns its weights. */
  #takeContraction(characters, index) {
    const candidates = this.#contractions[characters[index]];
    let matched = "";
    // Most letters start contractions only with accents.
    if (!(characters[index + 1] > "~") && !this.#table.hasDigraphs) return undefined;
    for (let length = 3; length > 0 && !matched; length--) {
      const rest = characters.slice(index + 1, index + 1 + length);
      if (Object.hasOwn(candidates, rest.join(""))) matched = characters.splice(index + 1, rest.length).join("");
    }
    // An accent of another combining class does not interrupt a contraction.
    for (let next = index + 1; characters[next] >= "\u0300" && /\p{M}/u.test(characters[next + 1] ?? ""); next++) {
      const [skipped, accent] = [characters[next], characters[next + 1]];
      if (!reorders(HIGHEST_CLASS, skipped)) break;
      if (!reorders(accent, skipped)) continue;
      if (Object.hasOwn(candidates, matched + accent)) matched += characters.splice(next-- + 1, 1)[0];
    }
    return matched ? this.#weigh(candidates[matched]) : undefined;
  }

  #load(character) {
    const code = character.codePointAt(0);
    const page = this.#store.lookUp(this.#table.pages, `${Math.floor(code / PAGE_SIZE)}`);
    const entry = page && this.#store.get(page[1])[code % PAGE_SIZE];
    if (entry === undefined || entry === null) {
      const name = `U+${code.toString(16).toUpperCase().padStart(4, "0")}`;
      throw unsupported(`comparing the character ${name} by locale`, "compare the strings with < and >");
    }
    const elements = typeof entry === "number" ? [[page[0] + entry, COMMON, COMMON]] : entry;
    const weights = { ...this.#weigh(elements), isDigit: /\p{Nd}/u.test(character) };
    this.#weights.set(character, weights);
    return weights;
  }
}
