import { attempt } from "../attempt.js";
import data from "./data.json" with { type: "json" };

const DATES = [
  "2026-07-01", "2026-07", "2026", "2026-07-01T22:30", "2026-07-01T22:30:00.123456789Z", "2026-07-01T22:30:00+0200",
  "2026-07-01T22:30:00+02", "2026-07-01 22:30:00", "2026-07-01 22:30:00 +0200", "2026-07-01 22:30:00+02",
  "2026-07-01 22:30:00.5+02:00", "2026-07-01 22:30:00 UTC", "2026-07-01 22:30:00Z", "2026-07-01t22:30:00z",
  "2026-07-01T24:00:00Z", "2026-07-01T25:00:00Z", "2026-07-01T23:59:60Z", "2026-02-30", "2026-02-32", "2026-13-01",
  "2026-00-10", "2026-7-1", "2026/07/01", "2026/07/01 10:00", "07/01/2026", "7/1/26", "7/1/76", "13/01/2026",
  "01.07.2026", "31.07.2026", "07-01-2026", "20260701", "20260701T223000Z", "1782945000", "1782945000000",
  "Wed, 01 Jul 2026 22:30:00 GMT", "Wed, 1 Jul 2026 22:30:00 -0700 (PDT)", "Wednesday, 01-Jul-26 22:30:00 GMT",
  "Wed Jul  1 22:30:00 2026", "Wed Jul 01 22:30:00 +0000 2026", "Wed Jul 01 2026 22:30:00 GMT+0200 (CEST)",
  "July 1, 2026", "July 1, 2026 10:30 PM", "Jul 1 2026 12:00 AM", "Jul 1 2026 12:15 pm EST", "1 July 2026",
  "July 2026", "July 1st, 2026", "1-Jul-2026", "Jul 1 2026 10:00 CEST", "Jul 1 2026 13:00 PM", "Sept 5, 2026",
  "7/1/2026, 10:30:00 PM", "7/1/2026, 10:30:00\u202fPM", "+012026-07-01T00:00:00Z", "-000001-01-01T00:00:00Z",
  "0001-01-01T00:00:00", "0001-01-01 00:00:00", "0000-00-00 00:00:00", " 2026-07-01 ", "2026-07-01T", "2026-07-01Z",
  "2026-07-01T22:30:00,5Z", "2026-07-01T22:30:00Z[UTC]", "2026-W27-3", "22:30", "", "null", "tomorrow", "order 7", "1",
  "0", "99", "2026-07-01T22:30:00.Z", "2026-07-01T2:30:00Z", "2026-07-01T22Z", "2026-07-01 22:30:00 GMT+2",
]; // prettier-ignore

function Parser() {}

class Base {
  static create = () => new Base();
}

export default {
  ...Object.fromEntries(DATES.map((text) => [`date ${text}`, () => [Date.parse(text), new Date(text).getTime()]])),
  "one-sided comparators": () => {
    const comparators = [
      (a, b) => (a.t < b.t ? -1 : 0),
      (a, b) => (a.t < b.t ? 1 : -1),
      (a, b) => (a.t > b.t ? 1 : -1),
      (a, b) => (a.t >= b.t ? 1 : -1),
      (a, b) => a.t > b.t,
      () => -1,
    ];
    return [0, 1, 2, 3, 12, 150].flatMap((length) => {
      const rows = Array.from({ length }, (_, id) => ({ id, t: (id * id * 7 + id) % 11 }));
      const results = comparators.flatMap((compare) => [rows.toSorted(compare), [...rows].sort(compare)]);
      return results.map((sorted) => sorted.map(({ id }) => id).join());
    });
  },
  "sorting holes and array-likes": () => {
    const compare = (a, b) => a - b;
    const lists = [[3, , undefined, 1, , 2], { 0: 2, 2: 1, 3: undefined, length: 4 }, {}];
    const sorted = ["toSorted", "sort"].flatMap((name) => lists.map((list) => [][name].call(list, compare)));
    return sorted.map((list) => Object.entries(list).map(([key, value]) => `${key}=${value}`));
  },
  "date formats": () => {
    const date = new Date(1782945000123);
    const methods = ["toString", "toDateString", "toTimeString", "toUTCString", "toISOString", "toJSON"];
    return [...methods.map((method) => date[method]()), `${date}`, date + 1, String(new Date(NaN))];
  },
  "date arithmetic": () => [
    new Date(2026, 0, 31).setMonth(1),
    new Date(99, 12, -1, 25),
    Date.UTC(2026),
    new Date(8.64e15 + 1),
    new Date(undefined),
    new Date(null),
    new Date(0).getTimezoneOffset(),
    attempt(() => new Date(NaN).toISOString()),
  ],
  "date subclass": () => {
    class Day extends Date {}
    return [new Day(5) instanceof Date, new Day() instanceof Day, new Date().constructor === Date, typeof Date()];
  },
  "Date.now can be replaced": () => {
    const { now } = Date;
    Date.now = () => 5;
    const replaced = Date.now();
    Date.now = now;
    return [replaced === 5, Date.now() > 5];
  },
  numbers: () => [
    [0.5, 1.5, 2.5, -2.5, 1.005, 1e21, -1e-7].map((number) => [number.toFixed(0), number.toFixed(2)]),
    [25, 0.00001234, 123456].map((number) => [number.toPrecision(1), number.toExponential(), number.toExponential(1)]),
    [0.1 + 0.2, 1e21, 1e-7, 5e-324, 2 ** 53, 123456789012345680000].map(String),
    ["1e3", "0x1f", " 12 ", "1_0", "", "1.e1", "Infinity", "12px"].map((text) => [Number(text), parseFloat(text)]),
    [parseInt("9007199254740993"), (255).toString(2), (0.5).toString(16), (2 ** 53).toString(36), Math.round(-0.5)],
  ],
  "fractions in other bases": () => [(0.1).toString(2), (0.123456789).toString(36).slice(0, 10), (0.7).toString(16)],
  math: () => [10 ** 308, Math.log10(1000), Math.cbrt(27), Math.hypot(3, 4), Math.exp(1), Math.sin(1)],
  bigint: () => [2n ** 100n / 7n, BigInt.asIntN(64, 2n ** 63n), BigInt("0xff"), Number(2n ** 64n), -7n % 3n],
  "regular expressions": () => [
    "2026-07".match(/(?<year>\d+)-(?<month>\d+)/d).indices.groups,
    "a$1 b$2".replace(/(?<=\$)\d/g, "[$&$`]"),
    [/\p{Script=Greek}/u.test("α"), /^\p{Emoji_Presentation}$/u.test("😀"), /\u212a/iu.test("k"), /^.$/s.test("\n")],
    [/[\p{L}--[a-z]]/v.test("a"), /[\w-.]/.test("-"), /a{,2}/.test("a{,2}"), /(a*)*/.exec("b"), "abc".split(/(b)/)],
    attempt(() => new RegExp("(")),
  ],
  "legacy properties of RegExp": () => {
    const seen = () => [RegExp.$1, RegExp.$2, RegExp.$3, RegExp.lastMatch, RegExp.leftContext, RegExp.rightContext];
    return [/(y+)(x)?/.test("-yyyy+") && seen(), "ab".replace(/(b)/, "") && seen(), /z/.test("a") || seen()];
  },
  strings: () => [
    ["NFC", "NFD", "NFKC", "NFKD"].map((form) => "Å\u1e9b\u0323ﬁ한".normalize(form)),
    ["ßŉǆ".toUpperCase(), "İΟΔΟΣ".toLowerCase(), "\ufeff\u180e a\u3000".trim(), "a\ud800".toWellFormed()],
    [escape("é€"), encodeURIComponent("é😀!'"), attempt(() => decodeURIComponent("%e9"))],
  ],
  "template literals keep their indentation": () => `a
    b ${1}
      ${2} c
    `,
  "stable sort": () => Array.from({ length: 60 }, (_, index) => index).sort((a, b) => (a % 3) - (b % 3)),
  "default sort": () => [[10, 9, undefined, "B", "a", null].sort(), new Float64Array([NaN, 0, -0, -1]).sort()],
  "order of keys": () => Object.keys({ b: 1, 2: 1, a: 1, 1: 1, "-1": 1, 4294967294: 1, 3000000000: 1, 4294967295: 1 }),
  json: () => [
    JSON.stringify({ a: [undefined, NaN, -0], b: new Date(0), c: "\ud800\u2028", d: new Map() }, null, 1),
    ["{'a':1}", "[1,]", "01", '"\t"', "1.", "\ufeff1", '{"__proto__":1}', "-0", "1e400"].map((text) =>
      attempt(() => JSON.parse(text)),
    ),
  ],
  "json import": () => data,
  "dynamic import": async () => Object.keys(await import("../attempt.js")).sort(),
  errors: () => {
    const error = new AggregateError([1], "many", { cause: 2 });
    return [error.errors, error.cause, Object.keys(error), JSON.stringify(error), error instanceof Error];
  },
  "stack starts with the message": () => {
    class Missing extends Error {
      constructor() {
        super("gone");
        Error.captureStackTrace(this, Missing);
      }
    }
    const plain = {};
    Error.captureStackTrace(plain);
    return [new TypeError("bad").stack.split("\n")[0], new Missing().stack.split("\n")[0], typeof plain.stack];
  },
  "names of classes and functions": () => {
    class Base {
      static self = Base;
    }
    function Parser() {}
    return [Base.name, new Base().constructor.name, Parser.name];
  },
  "name of a top-level class": () => [Base.create().constructor.name, Parser.name],
  "async functions can be recognized": () =>
    [async () => {}, async function () {}, () => {}, Base].map((value) => value.constructor.name === "AsyncFunction"),
  "length of async functions": () => [(async (a, b) => [a, b]).length, async function (a, { b }, c = 1) {}.length],
  recursion: () => {
    const depth = (remaining) => (remaining === 0 ? 0 : 1 + depth(remaining - 1));
    return depth(400);
  },
  "many arguments": () => String.fromCharCode(...new Uint8Array(60_000)).length,
  "weak references": () => [new WeakRef({ kept: true }).deref(), new WeakMap([[Base, 1]]).get(Base)],
  eval: () => [
    new Function("a", "b = 2", "return a + b")(1),
    (0, eval)("var x = 1; x + 1"),
    Function("return this")() === globalThis,
  ],
  "missing globals": () => [typeof window, typeof document, typeof XMLHttpRequest, typeof Deno],
};
