// Compares the shortcut that sdk/runtime/packages.js adds to Octokit's JSON parser with the package's own code.

import assert from "node:assert/strict";
import { test } from "node:test";

import { JSONParse } from "json-with-bigint";

import { JSONParse as parseWithOtherVersion } from "./other-version/json-with-bigint.js";

const { JSONParse: parseWithCommonJs } = require("json-with-bigint");

/** The package ignores a reviver that is not a function, but the shortcut does not apply. */
const parseWithoutShortcut = (text) => JSONParse(text, null);

const INTEGERS = ["0", "7", "9007199254740991", "9007199254740992", "9007199254740993", "1".padEnd(17, "0")];
const HUGE = ["18446744073709551616", "9".repeat(100), "9".repeat(101), "9".repeat(400)];
const NUMBERS = [...INTEGERS, ...HUGE].flatMap((digits) =>
  ["N", "-N", "N.0", "Ne0", "-NE+2", "0.N", "1e-N", "0N", "+N", "Nn"].map((form) => form.replace("N", digits)),
);

/** Each `#` is replaced by a number. Some of the results are invalid. */
const PLACES = [
  "#",
  " \t#\r\n",
  "[#]",
  "[1,#,#]",
  '{"a":#}',
  '{"a"\n:\n#\n,"":[[{"b":#}]]}',
  '{"a":#,"a":1}',
  '{"a":1,"a":#}',
  '{"__proto__":#,"7":#,"1":0}',
  '[{"id":1},{"id":#},{"id":2}]',
  '{"#":"#"}',
  '["#n","#nn",": #,"]',
  String.raw`["\"",#,"\\",#,"\",#"]`,
  String.raw`["é😀\ud83d\u0000",#]`,
  '["\ud83d",#]',
  `${"[".repeat(70)}#${"]".repeat(70)}`,
  "\ufeff#",
  "#\0",
  "[#",
  "[#,]",
  "{#:1}",
];

/** Describes the types, the prototypes and the order of keys as well as the values. */
function describe(value) {
  if (typeof value !== "object" || value === null) return [typeof value, value];
  return [Object.getPrototypeOf(value).constructor.name, Object.keys(value), Object.values(value).map(describe)];
}

function outcomeOf(parse, text) {
  try {
    return describe(parse(text));
  } catch (error) {
    return `${error}`;
  }
}

/** Whether `parse` calls the global function, as the package's own code does. */
function callsJsonParse(parse, text) {
  const original = JSON.parse;
  let isCalled = false;
  JSON.parse = (...args) => ((isCalled = true), original(...args));
  parse(text);
  JSON.parse = original;
  return isCalled;
}

test("the shortcut gives the package's own values and errors", () => {
  const texts = PLACES.flatMap((place) => NUMBERS.map((number) => place.replaceAll("#", number)));
  for (const text of [...texts, "null", "false", '""', "", " ", null, undefined, 7]) {
    assert.deepEqual([text, outcomeOf(JSONParse, text)], [text, outcomeOf(parseWithoutShortcut, text)]);
  }
});

test("a reviver is still called", () => {
  const reviver = (_, value) => (typeof value === "bigint" ? `${value}` : value);
  assert.deepEqual(JSONParse("[9007199254740993]", reviver), ["9007199254740993"]);
});

test("only the version that is compared here gets the shortcut", () => {
  const parsers = [JSONParse, parseWithCommonJs, parseWithoutShortcut, parseWithOtherVersion];
  const takeShortcut = parsers.map((parse) => !callsJsonParse(parse, '{"id":9007199254740993}'));
  assert.deepEqual(takeShortcut, [true, true, false, false]);
});
