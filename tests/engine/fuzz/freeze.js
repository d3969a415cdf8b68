// Compares a frozen engine with an unfrozen one. See sdk/engine/quickjs/freeze.c.
//
// The top level builds worlds of values with random operations, and is then frozen. `fuzz` goes on with the same
// operations in a few of those worlds, so old and new values come to refer to each other in every way. Nothing may
// observe whether an old value has been freed, because that is the one intended difference.

const WORLDS = 24;
const SLOTS = 48;
const OPERATIONS_BEFORE = 400;
const OPERATIONS_AFTER = 500;
const STRING_LENGTH_MAX = 20_000;

let state = 1;

/** Returns a pseudorandom integer below `limit`. */
function below(limit) {
  state = (Math.imul(state, 1664525) + 1013904223) >>> 0;
  return Math.floor((state / 2 ** 32) * limit);
}

const pick = (items) => items[below(items.length)];
const isObject = (value) => Object(value) === value;
const isString = (value) => typeof value === "string" && value.length < STRING_LENGTH_MAX;

/** The world that the operations work on: its `slots`, and a `log` of what they have observed. */
let world;

const any = () => pick(world.slots);

/** Returns a value of the world that passes `test`, or else a new one. */
function find(test, create) {
  const start = below(SLOTS);
  for (let index = 0; index < SLOTS; index++) {
    const value = world.slots[(start + index) % SLOTS];
    if (test(value)) return value;
  }
  return keep(create());
}

function keep(value) {
  return (world.slots[below(SLOTS)] = value);
}

/** The operations that work on any object leave these alone. */
class Handle {
  constructor(use) {
    this.use = use;
  }
}

const isPlain = (value) => isObject(value) && !(value instanceof Handle);
const object = () => find(isPlain, () => ({}));
const array = () => find(Array.isArray, () => []);
const string = () => find(isString, newString);
const bigint = () => find((value) => typeof value === "bigint", () => 3n ** BigInt(below(200)));
const symbol = () => find((value) => typeof value === "symbol", Symbol);
const weakKey = () => (below(4) ? object() : world.symbol);

/** Few names are likely, so that many objects share a shape. */
const key = () => pick([() => pick("abc"), () => pick("abcdefgh"), () => below(12), string, symbol])();

/** Long strings become ropes and slices, and short ones have room for a concatenation in place. */
const newString = () => pick(["x", "é", "λ"]).repeat(pick([1, 2, 9, 40, 600, 9000])) + below(100);

/** Describes a value without running any of its code. */
function describe(value, depth = 2) {
  if (typeof value === "string") return `${value.length}:${value.slice(0, 12)}:${value.slice(-12)}`;
  if (typeof value === "symbol") return `symbol ${describe(value.description)}`;
  if (!isObject(value)) return String(value);
  if (depth === 0 || value instanceof Handle) return typeof value;
  const keys = Reflect.ownKeys(value);
  const properties = [...keys.slice(0, 6), ...keys.slice(6).slice(-3)].map((name) => {
    const { value: member, writable, enumerable, configurable } = Object.getOwnPropertyDescriptor(value, name);
    return `${describe(name)}=${describe(member, depth - 1)}/${+writable}${+enumerable}${+configurable}`;
  });
  return `{${keys.length} ${properties} < ${describe(Object.getPrototypeOf(value), depth - 1)}}`;
}

function observer() {
  const { log } = world;
  return (value) => void log.push(describe(value, 1));
}

class Private {
  #value = any();
  static swap(instance, value) {
    [instance.#value, value] = [value, instance.#value];
    return value;
  }
}

/** Each of these sets up something with hidden state, and returns a function that changes it and reads it. */
const machines = [
  function closure(held = any()) {
    return () => ([held] = [any(), held])[1];
  },
  function mappedArguments() {
    const [mapped, read] = (function (first) {
      return [arguments, () => first];
    })(any());
    return () => (below(2) ? read() : (mapped[0] = any()));
  },
  function generator() {
    let read;
    const iterator = (function* (held) {
      try {
        for (let turn = 0; turn < 4; turn++) {
          const local = [held, turn];
          read = () => [held, local];
          held = yield local;
        }
      } finally {
        held = any();
      }
    })(any());
    iterator.next();
    return () => (below(2) ? read() : iterator[pick(["next", "next", "return", "throw"])](any()).value);
  },
  function asyncFunction() {
    let gate, read;
    const observe = observer();
    (async (held) => {
      read = () => held;
      for (let turn = 0; turn < 3; turn++) held = [held, await (gate = Promise.withResolvers()).promise];
      return held;
    })(any()).then(observe, observe);
    return () => (below(2) ? read() : gate[pick(["resolve", "resolve", "reject"])]([any()]));
  },
  function asyncGenerator() {
    const observe = observer();
    const iterator = (async function* (held) {
      for (;;) held = yield [held, () => held];
    })(any());
    return () => void iterator[pick(["next", "next", "next", "return"])]([any()]).then(observe, observe);
  },
  function promise() {
    const { promise, resolve } = Promise.withResolvers();
    const observe = observer();
    return () => (below(3) ? void promise.then(observe) : resolve([any()]));
  },
  function map() {
    const map = new Map(Array.from({ length: below(20) }, () => [any(), any()]));
    let iterator = map.entries();
    const change = [() => map.set(any(), any()).size, () => map.delete(map.keys().next().value), () => map.clear()];
    const read = [() => map.get(any()), () => iterator.next().value, () => void (iterator = map.entries())];
    return () => pick([...change, ...read])();
  },
  function weakMap() {
    const map = new WeakMap([[weakKey(), any()]]);
    const uses = [(key) => void map.set(key, [key, map, any()]), (key) => map.get(key)?.[2], (key) => map.delete(key)];
    return () => pick(uses)(weakKey());
  },
  function weakRef(target = weakKey()) {
    const reference = new WeakRef(target);
    return () => reference.deref() === target;
  },
  function regExp() {
    const pattern = below(2) ? /(?<letter>[xé])(\d)?/g : new RegExp(`λ{${below(3)}}\\d`, "y");
    return () => (below(8) ? pattern.exec(string()) : void pattern.compile(`x{${below(5)}}`, "g"));
  },
  function buffer() {
    let buffer = new ArrayBuffer(below(900), { maxByteLength: 900 });
    const resize = () => (below(2) ? buffer.resize(below(900)) : (buffer = buffer.transfer(below(900))));
    return () => (resize(), new Uint8Array(buffer).fill(below(256), below(900)).reduce((sum, byte) => sum + byte, 0));
  },
  function proxy() {
    const { proxy, revoke } = Proxy.revocable(object(), {});
    return () => (below(8) ? Reflect.set(proxy, key(), any()) : revoke());
  },
  function privateField(instance = new Private()) {
    return Private.swap.bind(null, instance, any());
  },
  function template() {
    return () => ((strings, value) => [strings.raw[0], value])`text${any()}`;
  },
];

/** Each of these returns what it has observed. */
const operations = [
  () => keep({}),
  () => keep({ a: any() }),
  () => keep({ a: any(), b: any() }),
  () => keep({ ...object() }),
  () => keep(Object.create(object())),
  () => keep(Object.fromEntries(Array.from({ length: below(40) }, (_, index) => [`p${index}`, any()]))),
  () => keep(Array.from({ length: below(80) }, any)),
  () => keep(function () {}),
  () => keep(below(1000)),
  () => keep(newString()),
  () => keep(string() + pick(["y", "é", "λ"])),
  () => keep(string() + string()),
  () => keep(string().slice(below(3), -1)),
  () => keep(pick([Symbol, Symbol.for])(string())),
  () => keep(BigInt.asIntN(900, -bigint() * bigint() + 1n)),
  () => keep(JSON.parse(JSON.stringify({ a: string(), b: [{ a: 1 }, { a: 2, b: 3 }], [pick("cd")]: {} }))),
  () => keep(object()[key()]),
  () => (object()[key()] = any()),
  () => (object()[key()] = any()),
  () => delete object()[key()],
  () => Reflect.defineProperty(object(), key(), { value: any(), enumerable: !below(2), configurable: below(4) > 0 }),
  () => Reflect.defineProperty(object(), key(), { get: machines[0](), configurable: true }),
  () => Reflect.setPrototypeOf(object(), below(4) ? object() : null),
  () => below(4) || Object.freeze(object()),
  (target = object()) => Object.keys(target).map((name) => below(8) && delete target[name]).length,
  () => Array.prototype.push.call(array(), any(), any()),
  () => Array.prototype.splice.call(array(), below(4), below(9), any()).length,
  () => (array().length = below(60)),
  () => (array()[below(300)] = any()),
  () => keep(new Handle(pick(machines)())),
  () => keep(new Handle(pick(machines)())),
  ...Array(8).fill(() => find((value) => value instanceof Handle, () => new Handle(any)).use()),
  () => below(8) || gc(),
];

function operate(count) {
  const observe = observer();
  for (let index = 0; index < count; index++) {
    try {
      observe(pick(operations)());
    } catch (error) {
      observe(error instanceof Error ? error.message : error);
    }
  }
}

const worlds = Array.from({ length: WORLDS }, () => {
  world = { slots: Array(SLOTS).fill(0), log: [], symbol: Symbol() };
  operate(OPERATIONS_BEFORE);
  world.log.length = 0;
  return world;
});

/** Allocates enough to exhaust the region, and to grow the tables of atoms and shapes. */
function allocateMuch(count) {
  const objects = Array.from({ length: count }, (_, index) => Object.assign(Object.create({}), { [`n${index}`]: index }));
  return objects.every((object, index) => object[`n${index}`] === index);
}

/** Changes a built-in object, whose properties an unfrozen engine creates on demand. */
function changeBuiltIn() {
  const target = pick([Atomics, Date, Date.prototype, DataView.prototype, Number.prototype, Set.prototype]);
  const name = pick(Object.getOwnPropertyNames(target));
  pick([() => delete target[name], () => Reflect.set(target, name, any()), () => (target[pick("abc")] = any())])();
  return describe(target);
}

const finalized = [];
const registry = new FinalizationRegistry((name) => finalized.push(name));
const holder = { property: null, elements: [null], entries: new Map(), weak: new WeakMap() };
let variable;

/** The ways in which an old value can be all that refers to a new one. */
const holds = {
  property: (value) => (holder.property = value),
  element: (value) => (holder.elements[0] = value),
  entry: (value) => holder.entries.set(0, value),
  weakEntry: (value) => holder.weak.set(holder, value),
  variable: (value) => (variable = value),
  prototype: (value) => Object.setPrototypeOf(holder, value),
};

function holdCycle(name) {
  const cycle = { old: holder };
  cycle.self = cycle;
  holds[name](cycle);
  registry.register(cycle, name);
  return new WeakRef(cycle);
}

/** A new cycle must live as long as an old value refers to it, and no longer. */
function checkCollection(name) {
  const reference = holdCycle(name);
  gc();
  const hasSurvived = reference.deref() !== undefined;
  holds[name](null);
  gc();
  return `${name} ${hasSurvived} ${reference.deref() === undefined}`;
}

function hash(lines) {
  const text = lines.join("\n");
  let sum = 0;
  for (let index = 0; index < text.length; index++) sum = (Math.imul(sum, 31) + text.charCodeAt(index)) | 0;
  return sum;
}

async function fuzz(seed) {
  state = Math.imul(seed, 0x9e3779b1) >>> 0;
  for (let round = 0; round < 2; round++) {
    world = pick(worlds);
    // These stay reachable while the slots are overwritten, so a change to a value that they share would show.
    const witnesses = world.slots.filter(() => below(2));
    if (below(8) === 0) print(allocateMuch(below(5000)));
    for (let part = 0; part < 10; part++) {
      operate(OPERATIONS_AFTER / 10);
      await null;
    }
    print(checkCollection(pick(Object.keys(holds))));
    print(hash(world.log), hash([...witnesses, ...world.slots].map((value) => describe(value))));
  }
  await null;
  print(finalized.join(), hash([changeBuiltIn()]));
}
