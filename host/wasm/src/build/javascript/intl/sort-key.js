// Computes sort keys as the Unicode Collation Algorithm does. extract/collation.js describes the table.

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
  /** Collation elements by character. An element is `[primary, secondary, tertiary, isUpperCase]`. */
  #elements = new Map();

  constructor(store, table) {
    this.#store = store;
    this.#table = table;
    this.#contractions = store.get(table.contractions);
  }

  /** Returns a string that compares by code unit as `text` does in this collation. */
  sortKey(text, { sensitivity, numeric, caseFirst, ignorePunctuation }) {
    const { variableMax, numberPrimary, reversesAccents } = this.#table;
    const characters = [...text.normalize("NFD")];
    let [primaries, secondaries, tertiaries, cases] = ["", "", "", ""];
    let isIgnoring = false;
    for (let index = 0; index < characters.length; index++) {
      const character = characters[index];
      let elements;
      if (numeric && character >= "0" && character <= "9") {
        let digits = character;
        while (characters[index + 1] >= "0" && characters[index + 1] <= "9") digits += characters[++index];
        digits = digits.replace(/^0+/, "");
        primaries += fromCharCode(numberPrimary, digits.length + 1) + digits;
        elements = [[1, COMMON, COMMON]];
      } else if (numeric && character > "\x7f" && /\p{Nd}/u.test(character)) {
        throw unsupported("numeric sorting of digits other than 0-9", "convert them first");
      } else {
        elements = this.#contractions[character] && this.#takeContraction(characters, index);
        elements ??= this.#elements.get(character) ?? this.#load(character);
      }
      for (let position = 0; position < elements.length; position++) {
        const element = elements[position];
        const primary = element[0];
        if (primary) isIgnoring = ignorePunctuation && primary > 1 && primary <= variableMax;
        if (isIgnoring) continue;
        if (primary) primaries += fromCharCode(primary);
        if (sensitivity === "base") continue;
        const isLater = primary && caseFirst === "upper" ? !element[3] : element[3];
        secondaries += fromCharCode(element[1]);
        tertiaries += fromCharCode(element[2] + (isLater && caseFirst !== "false" ? LATER_CASE : 0));
        if (primary && sensitivity === "case") cases += isLater ? "b" : "a";
      }
    }
    if (sensitivity === "base") return primaries;
    if (sensitivity === "case") return `${primaries}\0${cases}`;
    if (reversesAccents) secondaries = secondaries.split("").reverse().join("");
    return `${primaries}\0${secondaries}\0${sensitivity === "accent" ? "" : tertiaries}`;
  }

  /** If a contraction starts at `index`, removes its other characters and returns its elements. */
  #takeContraction(characters, index) {
    const candidates = this.#contractions[characters[index]];
    let matched = "";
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
    return matched ? candidates[matched] : undefined;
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
    this.#elements.set(character, elements);
    return elements;
  }
}
