// Compares the engine's fast paths for regular expressions with QuickJS's own code. See sdk/engine/quickjs/regexp-*.c.

const PATTERNS = 300;
const TEXTS = 6;

const CHARACTERS = [..."aaabbcA1 -\n\0\xe9\xff"];
const ATOMS = String.raw`a a b c A 1 - \n \0 \xe9 \xff \u0161 . \d \w \W \s [ab] [^a] [b-\xff] [^] [] \1 \2`.split(" ");
const ASSERTIONS = ["^", "^", "$", "\\b", "\\B"];
const GROUPS = ["(", "(", "(?:", "(?:", "(?=", "(?!", "(?<=", "(?<!"];
const QUANTIFIERS = ["", "", "", "", "", "*", "+", "?", "*?", "+?", "??", "{0}", "{2}", "{0,2}", "{1,2}?"];
const GETTERS = ["hasIndices", "global", "ignoreCase", "multiline", "dotAll", "unicode", "unicodeSets", "sticky"];

let state = 1;

/** Returns a pseudorandom integer below `limit`. */
function below(limit) {
  state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
  return Math.floor((state / 2 ** 32) * limit);
}

const pick = (items) => items[below(items.length)];
const several = (count, create) => Array.from({ length: count }, create);

function term(depth) {
  if (below(7) === 0) return pick(ASSERTIONS);
  if (depth === 0 || below(3) > 0) return pick(ATOMS) + pick(QUANTIFIERS);
  const opening = pick(GROUPS);
  return `${opening}${pattern(depth - 1)})${opening.includes("<") ? "" : pick(QUANTIFIERS)}`;
}

function pattern(depth) {
  const alternative = () => several(below(4), () => term(depth)).join("");
  return several(pick([1, 1, 1, 2, 3]), alternative).join("|");
}

const flags = () => [..."dgimsuvy"].filter((flag) => below(flag === "g" ? 2 : 7) === 0).join("");

function attempt(action) {
  try {
    return action();
  } catch (error) {
    return `${error}`;
  }
}

function search(regexp) {
  const text = several(below(10), () => (below(60) === 0 ? "\u0161" : pick(CHARACTERS))).join("");
  regexp.lastIndex = below(text.length + 2);
  const match = regexp.exec(text);
  return [match, match?.index, match?.indices, regexp.lastIndex, text.replace(regexp, "<$1$2>"), text.split(regexp)];
}

/** Changes what the getter of `flags` finds for one of the flags. */
function tamper(regexp) {
  const { prototype } = RegExp;
  const [name, other] = [pick(GETTERS), pick(GETTERS)];
  const descriptor = pick([
    { value: below(2) },
    { get: () => (print("called", name), true) },
    { get: undefined },
    Object.getOwnPropertyDescriptor(prototype, other),
  ]);
  const kind = below(4);
  if (kind === 0) delete prototype[name];
  else if (kind === 1) Object.setPrototypeOf(regexp, Object.create(prototype, { [name]: descriptor ?? {} }));
  else Object.defineProperty(kind === 2 ? prototype : regexp, name, { ...descriptor, configurable: true });
}

function fuzz(seed) {
  state = Math.imul(seed, 0x9e3779b1);
  for (let round = 0; round < PATTERNS; round++) {
    const source = pattern(2);
    const results = attempt(() => {
      const regexp = new RegExp(source, flags());
      return [regexp.flags, several(TEXTS, () => search(regexp))];
    });
    print(source, JSON.stringify(results));
  }
  for (let round = 0; round < 8; round++) {
    const regexp = new RegExp("a", flags().replace("uv", "v"));
    tamper(regexp);
    print(regexp.flags, /a/dgimsuy.flags, /a/v.flags);
  }
}
