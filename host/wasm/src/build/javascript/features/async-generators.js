// Drives `async` generators, which the build has turned into ordinary ones. See promise.js.
//
// `repair.js` puts these functions in place of esbuild's helpers. When a loop ends early, those skip the rest of a
// `finally` block after its first `await`.

import { runAsync } from "../promise.js";

/** What a generator yields for `yield*`. */
class Delegation {
  constructor(iterable) {
    this.iterator = iterable[Symbol.asyncIterator]();
  }

  async forward(method, argument) {
    if (!this.iterator[method]) {
      if (method === "return") return { value: argument, done: true };
      await this.iterator.return?.();
      throw new TypeError("the iterator has no `throw` method");
    }
    return this.iterator[method](argument);
  }
}

/** esbuild also calls this in ordinary generators, which nothing drives. They can only delegate to their own kind. */
function delegate(iterable) {
  return iterable[Symbol.asyncIterator] ? delegateAsync(iterable) : iterable;
}

function* delegateAsync(iterable) {
  return yield new Delegation(iterable);
}

/** Returns the iterator of a generator, which yields an `Await` for each `await`. */
function generate(Await, receiver, args, body) {
  const generator = body.apply(receiver, args);
  let delegation;
  /** Settles when the latest call has, unless that has happened. */
  let busy;

  /** Yields what it waits for, and receives the method and the argument with which to continue. */
  function* advance(method, argument) {
    for (;;) {
      if (delegation) {
        const isReturning = method === "return";
        [method, argument] = yield delegation.forward(method, argument);
        if (method === "next") {
          if (!argument.done) return argument;
          [method, argument] = [isReturning ? "return" : "next", argument.value];
        }
        delegation = undefined;
      }
      const { value, done } = generator[method](argument);
      if (value instanceof Delegation) {
        [delegation, method, argument] = [value, "next", undefined];
      } else if (value instanceof Await) {
        [method, argument] = yield value[0];
      } else {
        [method, argument] = yield value;
        if (method === "next") return { value: argument, done };
        if (done) throw argument;
      }
    }
  }

  /** Does not use `await`, because the error of a step gets the stack of the first `await` that throws it. */
  const resume = (method, argument) =>
    runAsync(undefined, [], () => {
      const waits = advance(method, argument);
      return { next: (value) => waits.next(["next", value]), throw: (error) => waits.next(["throw", error]) };
    });

  const enqueue = (method) => (argument) => {
    const result = busy ? busy.then(() => resume(method, argument)) : resume(method, argument);
    const release = () => void (busy === turn && (busy = undefined));
    const turn = (busy = result.then(release, release));
    return result;
  };

  return {
    next: enqueue("next"),
    return: enqueue("return"),
    throw: enqueue("throw"),
    [Symbol.asyncIterator]() {
      return this;
    },
    [Symbol.toStringTag]: "AsyncGenerator",
  };
}

/** Ensures that the first helpers of these names in the bundle are esbuild's, and not those of a compiled package. */
async function* useHelpers() {
  yield* await [];
}

globalThis.forebayGenerators = { delegate, generate, useHelpers };
