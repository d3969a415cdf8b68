// Finds out which steps a race has left behind.
//
// A sleep or wait that has lost a race must be withdrawn, or it would wake the run and consume a signal that is meant
// for a later wait. That is sound only if no code depends on it, so its promise counts its listeners. Neither Node.js
// nor the language tells what an `async` function is waiting for, so an `await` is a listener that never leaves.

/**
 * A promise that depends on a sleep or wait, and reports when its last listener leaves and when another one arrives.
 *
 * A combinator listens to its entrants until it has settled. `then` listens as long as its own result is wanted.
 *
 * @internal
 */
export class Watched<T> implements Promise<T> {
  readonly inner: Promise<T>;
  readonly #onWanted: (isWanted: boolean) => void;
  #listeners = 0;
  #isWanted = true;

  constructor(inner: Promise<T>, onWanted: (isWanted: boolean) => void) {
    this.inner = inner;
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
    return new Watched(inner, (isWanted) => this.listen(isWanted));
  }
}

/**
 * Receives the entrants of a decided race that are still pending, except for {@link Watched} ones.
 *
 * @internal
 */
export type OnLosers = (losers: Iterable<Promise<unknown>>) => void;

type Combinator = (this: PromiseConstructor, values: Iterable<unknown>) => Promise<unknown>;
type Combinators = Record<"all" | "allSettled" | "any" | "race", Combinator>;

/**
 * Returns replacements for the combinators of `Promise`.
 *
 * @internal
 */
export function watchedCombinators({ all, allSettled, any, race }: Combinators, onLosers: OnLosers): Combinators {
  return {
    all: watching(all),
    allSettled: watching(allSettled),
    any: watching(any, onLosers),
    race: watching(race, onLosers),
  };
}

const isWatched = (value: unknown): value is Watched<unknown> => value instanceof Watched;

type Settle = (outcome: unknown) => void;

function execute(resolve: Settle, reject: Settle, executor: (resolve: Settle, reject: Settle) => void): void {
  executor(resolve, reject);
}

/** Returns a stand-in for `Promise`, with which a combinator of promises reports its outcome to these functions. */
function settlingWith(resolve: Settle, reject: Settle): PromiseConstructor {
  return Object.assign(execute.bind(null, resolve, reject), { resolve: (promise: unknown) => promise }) as any;
}

function watching(combine: Combinator, onLosers?: OnLosers): Combinator {
  return function (values) {
    let entrants: unknown[];
    try {
      entrants = [...values];
    } catch (error) {
      return this.reject(error);
    }
    let watched = entrants.filter(isWatched);
    if (watched.length === 0 && !onLosers) return combine.call(this, entrants);

    const pending = new Set<Promise<unknown>>();
    const promises = entrants.map((entrant) => {
      if (isWatched(entrant)) return entrant.inner;
      const promise = this.resolve(entrant);
      if (onLosers) {
        const remove = () => pending.delete(promise);
        pending.add(promise);
        promise.then(remove, remove);
      }
      return promise;
    });

    let isListening = false;
    const listen = (isWanted: boolean) => {
      if (isWanted !== isListening) watched.forEach((entrant) => entrant.listen(isWanted));
      isListening = isWanted;
    };
    listen(true);
    const leave = () => {
      listen(false);
      watched = [];
      onLosers?.(pending);
    };
    // `then` would delay the result by a job, which can change the winner of an enclosing race.
    const result = new this((resolve, reject) => {
      let isDecided = false;
      const deciding = (settle: Settle) => (outcome: unknown) => {
        if (!isDecided) Promise.resolve().then(leave);
        isDecided = true;
        settle(outcome);
      };
      combine.call(settlingWith(deciding(resolve), deciding(reject)), promises);
    });
    return watched.length > 0 ? new Watched(result, listen) : result;
  };
}
