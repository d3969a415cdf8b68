// The top level of this file runs before the snapshot is frozen, and each test after it. The fuzzer in tests/engine
// tries far more, but natively, and so without the engine's own allocator.

import assert from "node:assert/strict";
import { test } from "node:test";

/** This would be false if any test of this pack needed the host at its top level. */
const isInSnapshot = globalThis.forebayEngine.flow === undefined;

/** Returns a string that is not a constant, which QuickJS would never change. */
const join = (...parts) => parts.join("");

const twins = [{ left: 1 }, { left: 1 }, { left: 1 }];
const texts = [join("ab", "c"), join("λ", "μ")];
const rope = "x".repeat(9_000) + "y".repeat(9_000);
const table = Object.fromEntries(Array.from({ length: 40 }, (_, index) => [`key${index}`, index]));
delete table.key0;
const list = [1, 2, 3];
const holder = { property: null, entries: new Map(), weak: new WeakMap() };

const counter = (function* () {
  let count = 0;
  for (;;) count += yield () => count;
})();
const readCount = counter.next().value;

const gate = Promise.withResolvers();
const waiter = (async (prefix) => prefix + (await gate.promise).self.name)(join("got", " "));

function cycle(name) {
  const value = { name };
  return (value.self = value);
}

/** Leaves 400 MiB in cycles. That exceeds the pack's limit unless the collector runs. */
function collect() {
  for (let index = 0; index < 400; index++) cycle(new ArrayBuffer(1024 * 1024));
}

test("the top level has run before the snapshot", () => assert.ok(isInSnapshot));

test("a change to an object of the snapshot leaves those of the same shape alone", () => {
  twins[0].right = 2;
  Object.defineProperty(twins[1], "left", { enumerable: false });
  assert.deepEqual([...twins, { left: 1 }].map(Object.keys), [["left", "right"], [], ["left"], ["left"]]);
});

test("a concatenation leaves the strings of the snapshot alone", () => {
  assert.deepEqual([texts[0] + "d", texts[1] + "ν", (rope + "z").slice(-2)], ["abcd", "λμν", "yz"]);
  assert.deepEqual([...texts, rope.length, rope.indexOf("y")], ["abc", "λμ", 18_000, 9_000]);
});

test("objects and arrays of the snapshot grow and shrink", () => {
  for (let index = 40; index < 5_000; index++) list.push((table[`key${index}`] = index));
  collect();
  for (let index = 2; index < 4_999; index++) delete table[`key${index}`];
  list.splice(1, list.length - 2);
  assert.deepEqual([table, list], [{ key1: 1, key4999: 4_999 }, [1, 4_999]]);
});

test("a new cycle survives while only the snapshot refers to it", () => {
  holder.property = cycle("property");
  holder.entries.set(0, cycle("entry"));
  holder.weak.set(holder, cycle("weak"));
  collect();
  const names = [holder.property, holder.entries.get(0), holder.weak.get(holder)].map((value) => value.self.name);
  assert.deepEqual(names, ["property", "entry", "weak"]);
});

test("a cycle is collected once the snapshot has let go of it", () => {
  for (let index = 0; index < 400; index++) holder.property = cycle(new ArrayBuffer(1024 * 1024));
  assert.equal(holder.property.self, holder.property);
});

test("functions that are suspended in the snapshot go on", async () => {
  counter.next(5);
  counter.return();
  gate.resolve(cycle("it"));
  collect();
  assert.deepEqual([readCount(), await waiter], [5, "got it"]);
});

test("blocks of every size keep their contents as they enter and leave the arena", () => {
  const buffers = Array.from({ length: 16 }, () => new ArrayBuffer(0));
  for (let round = 0; round < 2_000; round++) {
    const index = (round * 7) % buffers.length;
    const kept = new Uint8Array(buffers[index]).slice();
    const length = 1 + ((round * 7_919) % 2 ** (4 + (round % 14)));
    buffers[index] = buffers[index].transfer(length);
    const bytes = new Uint8Array(buffers[index]);
    assert.ok(kept.length === 0 || (bytes[0] === index + 1 && kept.at(-1) === index + 1), `round ${round}`);
    assert.ok(!new Uint8Array(length).includes(index + 1), `round ${round}`);
    bytes.fill(index + 1);
  }
});
