// Converts international domain names for whatwg-url, in place of tr46, whose tables take 2.5 MiB in the engine.
//
// UTS 46 derives its mapping from normalization and case folding, which the engine has. Names that would need its
// exceptions, such as those with joiners, are invalid here.

const punycode = require("punycode/");

const IGNORED = /[\xad\u034f\u200b\u2060\ufe00-\ufe0f\ufeff]/g;
const VALID_LABEL =
  /^(?!\p{M})(?:[\0-\x7f\u00df\u03c2]|(?!\p{Changes_When_NFKC_Casefolded})[^\p{C}\p{Z}\u2ff0-\u2fff\ufffc\ufffd])*$/u;
const RIGHT_TO_LEFT = /[\u0590-\u08ff\u{10800}-\u{10fff}\u{1e800}-\u{1efff}]/u;
const RIGHT_TO_LEFT_LABEL = /^(?=\p{L})[\u0590-\u08ff][\u0590-\u08ff\d-]*(?<!-)$/u;

function foldCharacter(character) {
  if (/[\u3002\uff0e\uff61]/.test(character)) return ".";
  if (character === "\u03c2") return character;
  const folded = character.normalize("NFKC").toLowerCase().replaceAll("\u03c2", "\u03c3");
  // Such a character stays, and makes its label invalid.
  return /[.\u3002]/.test(folded) ? character : folded;
}

const fold = (domain) => Array.from(domain.replace(IGNORED, ""), foldCharacter).join("").normalize("NFC");

function encodeLabel(label) {
  const text = label.startsWith("xn--") ? punycode.decode(label.slice(4)) : label;
  const isValid = VALID_LABEL.test(text) && (!RIGHT_TO_LEFT.test(text) || RIGHT_TO_LEFT_LABEL.test(text));
  const encoded = punycode.toASCII(text.normalize("NFC"));
  if (!isValid || (text !== label && encoded !== label)) throw new RangeError("invalid label");
  return encoded;
}

/** Converts a domain that is not all ASCII. Returns null if it is invalid. */
exports.toASCII = (domain) => {
  try {
    return fold(domain).split(".").map(encodeLabel).join(".");
  } catch {
    return null;
  }
};
