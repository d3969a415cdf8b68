// The edges of the engine's fast paths for JSON. tests/engine/fuzz/json.js compares them with QuickJS's code at length.

import assert from "node:assert/strict";
import { test } from "node:test";

const { decodePlainJson, encodePlainJson } = forebayEngine;
const encode = (text) => new TextEncoder().encode(text);

// The standard ignores these arguments, but they select QuickJS's own code.
const parseSlowly = (text) => JSON.parse(text, null);
const stringifySlowly = (value) => JSON.stringify(value, {});

const nest = (depth) => "[".repeat(depth) + "]".repeat(depth);

function errorOf(action) {
  try {
    action();
  } catch (error) {
    return `${error}`;
  }
  return assert.fail("nothing was thrown");
}

test("plain JSON takes the fast paths, which agree with QuickJS", () => {
  const texts = [
    "null",
    ' [ true ,\tfalse ,\r\n{ } , [ ] , "" ] ',
    "[0,-0,-0.0,0.1,-2147483648,2147483648,9007199254740991]",
    "[0.30000000000000004,1e21,1E-7,5e-324,-0.0000012345678901234567]",
    String.raw`["1234567\"","12345678\\","\/\b\f\n\r\t\u0000\u001F","\ud83d\ude00","\ud83d","\ude00\ud83d"]`,
    '["\x7f\x80\xff","12345678\u0100","\u{1f600}\uffff"]',
    '[{"id":1,"name":2},{"id":3,"nama":4},{"id":5},{"id":6,"name":7,"more":8},{"name":9,"id":{"id":{"a":0}}}]',
    String.raw`[{"a\\":1},{"a\"":2},{"\u0061":3},{"a":4},{"\u00c3\u00a9":5},{"é":6},{"":7}]`,
    '{"__proto__":{"polluted":true},"constructor":1,"length":2}',
    nest(64),
  ];
  for (const text of texts) {
    const value = parseSlowly(text);
    const json = stringifySlowly(value);
    for (const parsed of [JSON.parse(text), decodePlainJson(encode(text))]) {
      assert.deepEqual(parsed, value);
      assert.equal(stringifySlowly(parsed), json);
    }
    assert.equal(JSON.stringify(value), json);
    assert.deepEqual(encodePlainJson(value), encode(json));
  }
});

test("unusual JSON is parsed as the standard says", () => {
  assert.deepEqual(Object.entries(JSON.parse('{"a":1,"b":2,"a":3}')), Object.entries({ a: 3, b: 2 }));
  assert.deepEqual(Object.keys(JSON.parse('{"b":0,"4294967294":0,"7":0,"01":0}')), ["7", "4294967294", "b", "01"]);
  assert.deepEqual(JSON.parse("[1e999,-1e-999,18446744073709551617]"), [Infinity, -0, 2 ** 64]);
  assert.equal(JSON.parse('"\ud800"'), "\ud800");
  assert.equal(JSON.stringify(JSON.parse(nest(65))), nest(65));
});

test("invalid JSON throws QuickJS's own error", () => {
  const texts = ["", "01", "-", "1.", "1e", "+1", "tru", "nulll", "[1,]", "[1}", '{"a":1,}', '{"a"}', "{a:1}", "1\0"];
  for (const text of [...texts, '"a', '"\\', '"\\u12"', '"\\x41"', '"12345678\n"', "\ufeff1", "\v1"]) {
    const error = errorOf(() => JSON.parse(text));
    assert.equal(error, errorOf(() => parseSlowly(text)));
    assert.equal(decodePlainJson(encode(text)), undefined);
  }
});

test("parsed objects with the same keys are independent", () => {
  const items = JSON.parse('[{"a":1,"b":2},{"a":1,"b":2},{"a":1,"b":2},{"a":1,"b":2}]');
  delete items[0].a;
  Object.freeze(items[1]);
  items[2].c = 3;
  items[3].b = 4;
  assert.equal(JSON.stringify(items), '[{"b":2},{"a":1,"b":2},{"a":1,"b":2,"c":3},{"a":1,"b":4}]');
});

test("a body keeps its large integers, and must be UTF-8 to take the fast path", async () => {
  const text = "[9007199254740991,9007199254740992,-18446744073709551617,9007199254740992.0,1e20]";
  assert.deepEqual(decodePlainJson(encode(text)), [2 ** 53 - 1, 2n ** 53n, -(2n ** 64n) - 1n, 2 ** 53, 1e20]);
  assert.deepEqual(await new Response('\ufeff{"a":9007199254740993}').json(), { a: 2n ** 53n + 1n });
  for (const invalid of ["e9", "c0af", "eda080", "f4908080"]) {
    assert.equal(decodePlainJson(Uint8Array.fromHex(`22${invalid}22`)), undefined);
  }
});

test("unusual values are written as the standard says", () => {
  const rope = "x".repeat(9000) + "\ud83d" + "\ude00".padEnd(600);
  const cases = [
    [{ b: 0, 4294967294: 0 }, '{"4294967294":0,"b":0}'],
    [{ b: 0, 7: 0 }, '{"7":0,"b":0}'],
    [{ a: undefined, [Symbol("b")]: 1, c: [undefined] }, '{"c":[null]}'],
    [Object.defineProperty({}, "hidden", { value: 1 }), "{}"],
    [Object.defineProperty({}, "toJSON", { value: () => 1 }), "1"],
    [Object.assign([], { toJSON: () => 1 }), "1"],
    [Object.create({ toJSON: () => 1 }), "1"],
    [Object.assign([1], { length: 2 }), "[1,null]"],
    [[NaN, () => 1, Object(1), new Proxy([1], {}), JSON.rawJSON("1e1000")], "[null,null,1,[1],1e1000]"],
    [[rope, rope.slice(1, 9001)], `["${rope}","${"x".repeat(8999)}\\ud83d"]`],
    [undefined, undefined],
  ];
  for (const [value, json] of cases) assert.equal(JSON.stringify(value), json);
});

test("a getter runs once, and an inherited toJSON is called", () => {
  let calls = 0;
  assert.equal(JSON.stringify([Object.defineProperty({}, "a", { get: () => ++calls, enumerable: true })]), '[{"a":1}]');
  for (const prototype of [Object.prototype, Array.prototype]) {
    prototype.toJSON = () => "inherited";
    const json = JSON.stringify([]);
    delete prototype.toJSON;
    assert.equal(json, '"inherited"');
  }
});

test("a cycle throws before its copies fill the memory", () => {
  const cycle = { text: "x".repeat(4 * 1024 * 1024) };
  cycle.next = cycle;
  assert.equal(encodePlainJson(cycle), undefined);
  cycle.text = "";
  assert.throws(() => JSON.stringify(cycle), /circular/);
});

test("a large integer under a repeated key is exact", async () => {
  const exact = 2n ** 53n + 1n;
  // QuickJS looks up the keys of a small object and of a large one in different ways.
  for (const others of ["", [..."bcdefghij"].map((key) => `"${key}":0,`).join("")]) {
    // The second of these rounds to the same number as the integer that replaces it.
    for (const first of ["1", "9007199254740992", "9007199254740992.0", "[]"]) {
      assert.equal((await new Response(`{"a":${first},${others}"a":${exact}}`).json()).a, exact);
      assert.equal((await new Response(`{"a":[${first}],${others}"a":[${exact}]}`).json()).a[0], exact);
    }
    assert.equal((await new Response(`{"a":${exact},${others}"a":9007199254740992.0}`).json()).a, 2 ** 53);
  }
});

function nestArrays(depth) {
  let value = [];
  while (--depth > 0) value = [value];
  return value;
}

const keep = (_, value) => value;

/** Each of these makes QuickJS recurse in C, once for each level. */
const RECURSIONS = [
  (depth) => JSON.parse(nest(depth)),
  (depth) => JSON.parse(`${'{"a":'.repeat(depth)}0${"}".repeat(depth)}`, keep),
  (depth) => JSON.stringify(nestArrays(depth)),
  (depth) => JSON.stringify(nestArrays(depth), keep),
  (depth) => nestArrays(depth).flat(Infinity),
];

test("data may be nested 1,000 levels deep, and much deeper data throws", async () => {
  for (const recurse of RECURSIONS) {
    recurse(1_000);
    for (const depth of [2_000, 20_000]) assert.throws(() => recurse(depth), RangeError);
  }
  assert.throws(() => structuredClone(nestArrays(20_000)), RangeError);
  await assert.rejects(new Response(nest(20_000)).json(), RangeError);
});

test("the levels of JSON that is written within other JSON add up", () => {
  const endless = () => JSON.stringify(nestArrays(900), (_, value) => (value.length === 0 ? endless() : value));
  assert.throws(endless, RangeError);
});

test("long JSON takes little more memory than its string", () => {
  // This leaves 80 MiB of the pack's memory. The string takes 50 MiB, and its UTF-8 would take another 25.
  const ballast = new ArrayBuffer(176 * 1024 * 1024);
  const item = `${"x".repeat(996)}\u65e5`;
  const json = JSON.stringify(new Array(26_000).fill(item));
  assert.equal(json.length, 26_000_001);
  assert.ok(json.endsWith(`,"${item}"]`) && ballast.byteLength > 0);
});

test("long JSON has the same characters as short JSON", () => {
  for (const last of ["x", "\xe9", "\u{1f600}\ud800"]) {
    // Only the last part decides how the string is represented.
    const items = [...new Array(5_000).fill("\n".padEnd(1_000, "x")), last];
    assert.ok(JSON.stringify(items) === `[${items.map((item) => JSON.stringify(item))}]`);
  }
});
