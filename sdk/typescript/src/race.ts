// Finds out whether any code still depends on the promise of a sleep, a wait, a child's result or `ctx.respond`.
//
// Promises cannot be cancelled, but a wait that has lost a `Promise.race` must be *withdrawn* from the host. Otherwise
// it would consume a signal that is meant for a later wait. Nor may a loser keep the run open. That is sound only if no
// code depends on it, so steps.ts returns these promises as `Watched`, which counts its listeners.
//
// The runtime replaces the *combinators* (`Promise.race`, `any`, `all` and `allSettled`) with versions that stop
// listening to their arguments, the *entrants*, once they have settled. An `await` is a listener that never
// leaves, so the sleeps and calls of an `async` function go on. For waits, dependents.ts looks beyond it.
//
// A *step* is an operation that the host carries out for the flow. A *wait* is a step that ends when a *signal*, an
// event with its name and key, arrives. The host delivers each signal to only one wait.

import { SETTLES } from "./dependents.js";

/**
 * A promise that depends on such a step, and reports when its last listener leaves and when another one arrives.
 *
 * A combinator listens to its entrants until it has settled. `then` listens as long as its own result is wanted.
 *
 * @internal
 */
export class Watched<T> implements Promise<T> {
  readonly inner: Promise<T>;
  /** Whether this is the result of `then`, `catch` or `finally`, so that it depends on a callback of the flow. */
  hasCallback = false;
  readonly #onWanted: (isWanted: boolean) => void;
  #listeners = 0;
  #isWanted: boolean;

  constructor(inner: Promise<T>, onWanted: (isWanted: boolean) => void, initially?: { isWanted: boolean }) {
    this.inner = inner;
    this.#isWanted = initially?.isWanted ?? true;
    this.#onWanted = onWanted;
  }

  /** Adds or removes a listener. */
  listen(isListening: boolean): void {
    this.#listeners += isListening ? 1 : -1;
    const isWanted = this.#listeners > 0;
    if (isWanted !== this.#isWanted) this.#onWanted((this.#isWanted = isWanted));
  }

  then<A = T, B = never>(
    onFulfilled?: ((value: T) => A | PromiseLike<A>) | null,
    onRejected?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    return this.#derive(this.inner.then(onFulfilled, onRejected));
  }

  catch<B = never>(onRejected?: ((reason: unknown) => B | PromiseLike<B>) | null): Promise<T | B> {
    return this.then(undefined, onRejected);
  }

  finally(onFinally?: (() => void) | null): Promise<T> {
    return this.#derive(this.inner.finally(onFinally));
  }

  get [Symbol.toStringTag](): string {
    return "Promise";
  }

  #derive<U>(inner: Promise<U>): Watched<U> {
    this.listen(true);
    const derived = new Watched(inner, (isWanted) => this.listen(isWanted));
    derived.hasCallback = true;
    return derived;
  }
}

type Combinator = (this: PromiseConstructor, values: Iterable<unknown>) => Promise<unknown>;
type Combinators = Record<"all" | "allSettled" | "any" | "race", Combinator>;

/**
 * Returns replacements for the combinators of `Promise`.
 *
 * @internal
 */
export function watchedCombinators({ all, allSettled, any, race }: Combinators): Combinators {
  const [join, contest] = [{ hasLosers: false }, { hasLosers: true }];
  return {
    all: watching(all, join),
    allSettled: watching(allSettled, join),
    any: watching(any, contest),
    race: watching(race, contest),
  };
}

const isWatched = (value: unknown): value is Watched<unknown> => value instanceof Watched;

type Settle = (outcome: unknown) => void;

function execute(resolve: Settle, reject: Settle, executor: (resolve: Settle, reject: Settle) => void): void {
  executor(resolve, reject);
}

/**
 * Returns a stand-in for `Promise`. A combinator creates its result with `new this(executor)`, so calling it on the
 * stand-in makes it report its outcome straight to these functions, without a promise in between.
 */
function settlingWith(resolve: Settle, reject: Settle): PromiseConstructor {
  return Object.assign(execute.bind(null, resolve, reject), { resolve: (promise: unknown) => promise }) as any;
}

/** Wraps a combinator. `hasLosers` is set for `race` and `any`, whose other entrants are unwanted once one has won. */
function watching(combine: Combinator, { hasLosers }: { hasLosers: boolean }): Combinator {
  return function (values) {
    let entrants: unknown[];
    try {
      entrants = [...values];
    } catch (error) {
      return this.reject(error);
    }
    let watched = entrants.filter(isWatched);
    if (watched.length === 0) return combine.call(this, entrants);

    const promises = entrants.map((entrant) => (isWatched(entrant) ? entrant.inner : this.resolve(entrant)));
    let isListening = false;
    const listen = (isWanted: boolean) => {
      if (isWanted !== isListening) watched.forEach((entrant) => entrant.listen(isWanted));
      isListening = isWanted;
    };
    listen(true);
    const leave = () => {
      // If one entrant of `all` fails, the callbacks of the others must still run, so those stay wanted.
      if (!hasLosers) watched = watched.filter((entrant) => !entrant.hasCallback);
      listen(false);
      watched = [];
    };
    // `then` would delay the result by a job, which can change the winner of an enclosing race.
    const combined = {} as { result: Promise<unknown> };
    combined.result = new this((resolve, reject) => {
      let isDecided = false;
      const deciding = (settle: Settle) => (outcome: unknown) => {
        if (!isDecided) Promise.resolve().then(leave);
        isDecided = true;
        settle(outcome);
      };
      const fulfill = Object.assign(deciding(resolve), { [SETTLES]: combined });
      combine.call(settlingWith(fulfill, deciding(reject)), promises);
    });
    return new Watched(combined.result, listen);
  };
}
