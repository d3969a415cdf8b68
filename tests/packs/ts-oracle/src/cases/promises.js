import { attempt, settled } from "../attempt.js";

const COMBINATORS = ["all", "allSettled", "any", "race"];

/** Returns what `run` has logged, interleaved with a counter of microtasks. */
async function order(run) {
  const log = [];
  let ticks = Promise.resolve();
  run((entry) => void log.push(entry));
  for (let tick = 0; tick < 12; tick++) ticks = ticks.then(() => log.push(tick));
  await ticks;
  return log.join(" ");
}

export default {
  "order of async generators and subclasses": () =>
    order((log) => {
      class Subclass extends Promise {}
      async function* numbers() {
        yield* [1, 2];
      }
      (async () => await Subclass.resolve())().then(() => log("subclass"));
      (async () => {
        for await (const number of numbers()) log(`yielded ${number}`);
      })();
    }),
  "async code that is compiled at run time": () => {
    const AsyncFunction = (async () => {}).constructor;
    return Promise.all([new AsyncFunction("a", "return (await a) + 1")(1), (0, eval)("(async () => 3)()")]);
  },
  "endless recursion can be caught": () => {
    const plain = () => plain() + 1;
    const throughCallback = () => [0].map(throughCallback);
    const throughGetter = () => ({ get value() { return throughGetter(); } }).value;
    const throughGenerator = () => [...(function* again() { yield* again(); })()];
    return [plain, throughCallback, throughGetter, throughGenerator].map((run) => {
      try {
        return run();
      } catch (error) {
        return error.name;
      }
    });
  },
  "order of await and return": () =>
    order((log) => {
      (async () => Promise.resolve())().then(() => log("returned"));
      (async () => await { then: (resolve) => resolve() })().then(() => log("thenable"));
      Promise.reject(1)
        .finally(() => {})
        .catch(() => log("finally"));
      queueMicrotask(() => log("microtask"));
    }),
  "order of combinators": () =>
    order((log) => {
      for (const name of COMBINATORS) Promise[name]([1, Promise.resolve()]).then(() => log(name));
      Promise.race([Promise.race(["inner"]), Promise.resolve("outer").then()]).then(log);
    }),
  "combinators reject if they cannot iterate": () =>
    Promise.all(COMBINATORS.map((name) => settled(Promise[name](undefined)))),
  combinators: async () => [
    await Promise.allSettled([1, Promise.reject(2)]),
    await Promise.any([Promise.reject(1), Promise.reject(2)]).catch((error) => [error.name, error.errors]),
    await Promise.race([new Promise(() => {}), 3]),
    await Promise.all(new Set([1, 2])),
  ],
  "invalid arguments": () => [attempt(() => typeof new Promise()), attempt(() => queueMicrotask())],
  identity: () => [Promise.name, String(Promise.resolve()), (async () => {})() instanceof Promise, Promise.length],
  subclass: async () => {
    class Tracked extends Promise {}
    const tracked = Tracked.resolve(1);
    const derived = [tracked.then(), tracked.catch(), tracked.finally(), Tracked.all([]), Promise.resolve(tracked)];
    return [derived.map((promise) => promise instanceof Tracked), await tracked];
  },
  "subclass that overrides then": async () => {
    class Lazy extends Promise {
      constructor() {
        super((resolve) => resolve(null));
      }
      then(...handlers) {
        return Promise.resolve("lazy").then(...handlers);
      }
    }
    return [await new Lazy(), await Promise.resolve(new Lazy()), await Promise.all([new Lazy()])];
  },
  "concurrent calls of an async generator": async () => {
    async function* count() {
      for (let number = 0; number < 3; number++) yield await Promise.resolve(number * 2);
    }
    const numbers = count();
    return Promise.all([numbers.next(), numbers.next(), numbers.return(9), numbers.next()]);
  },
  "async generator cleans up": async () => {
    const log = [];
    async function* inner() {
      try {
        log.push(yield 1);
        yield Promise.resolve(2);
      } finally {
        log.push(await "inner");
      }
    }
    async function* outer() {
      try {
        yield* [Promise.resolve(0)];
        yield* inner();
      } finally {
        log.push("outer");
      }
    }
    for await (const item of outer()) if (log.push(item) > 3) break;
    return log;
  },
  "ordinary generators delegate too": () => {
    function* outer() {
      yield yield* inner();
    }
    function* inner() {
      yield* [1, 2];
      return 3;
    }
    return [...outer()];
  },
  "async generator errors": async () => {
    async function* recover() {
      try {
        yield Promise.reject(1);
      } catch (error) {
        try {
          yield error;
        } catch (thrown) {
          return Promise.resolve(thrown);
        }
      }
    }
    const items = recover();
    const failed = recover().throw(new RangeError());
    return [await settled(failed), await items.next(), await items.throw(2), await items.next()];
  },
  "async methods": async () => {
    class Parent {
      async name() {
        return "parent";
      }
    }
    class Child extends Parent {
      async name() {
        return [await super.name(), await (async () => arguments.length)()];
      }
    }
    return new Child().name(1, 2);
  },
};
