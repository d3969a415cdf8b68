// Executes a flow in Node.js, in the environment that it has in a pack.

import { provideSettings } from "./config.js";
import { watchedCombinators } from "./race.js";
import { type StepHost, Steps } from "./steps.js";
import { virtualDate, virtualRandom } from "./virtual.js";

type Listener = (...values: any[]) => void;
declare const process: {
  rawListeners(event: string): Listener[];
  removeAllListeners(event: string): void;
  on(event: string, listener: Listener): void;
};
declare function setImmediate(callback: (value: unknown) => void): void;

/**
 * One call of a flow, from its start.
 *
 * @internal
 */
export class Execution {
  readonly steps: Steps;
  /** The reasons of the rejected promises that have no handler. */
  readonly unhandled = new Map<Promise<unknown>, unknown>();
  /** What `Date.now` returns. */
  clock: number;
  readonly #random = virtualRandom();
  readonly #settings: Record<string, string>;

  constructor(journal: Pick<StepHost, "start" | "withdraw">, clock: number, settings: Record<string, string>) {
    this.clock = clock;
    this.#settings = settings;
    const settlers = new WeakMap<Promise<unknown>, { resolve: Listener; reject: Listener; caller: Error }>();
    this.steps = new Steps({
      ...journal,
      createPromise() {
        let resolve!: Listener, reject!: Listener;
        const promise = new Promise((...functions) => ([resolve, reject] = functions));
        settlers.set(promise, { resolve, reject, caller: new Error() });
        return promise;
      },
      fulfill: (promise, value) => settlers.get(promise)!.resolve(value),
      reject(promise, error) {
        const { reject, caller } = settlers.get(promise)!;
        if (error instanceof Error) error.stack = caller.stack?.replace("Error", () => String(error));
        reject(error);
      },
    });
  }

  /** Calls the flow's code, and waits until all promise callbacks have run. */
  async enter<T>(call: () => T): Promise<T> {
    provideSettings((name) => this.#settings[name]);
    const restorers = [
      replace(globalThis, { Date: virtualDate(() => this.clock) }),
      replace(Math, { random: this.#random }),
      replace(Promise, watchedCombinators(Promise, (losers) => this.steps.dismiss(losers))),
      intercept("unhandledRejection", (reason, promise) => this.unhandled.set(promise, reason)),
      intercept("rejectionHandled", (promise) => this.unhandled.delete(promise)),
    ];
    try {
      const result = call();
      await new Promise((idle) => setImmediate(idle));
      return result;
    } finally {
      for (const restore of restorers) restore();
    }
  }
}

/** Returns the function that restores the properties. */
function replace(target: object, properties: object): () => void {
  const real = Object.fromEntries(Object.keys(properties).map((key) => [key, Reflect.get(target, key)]));
  Object.assign(target, properties);
  return () => Object.assign(target, real);
}

/** Returns the function that restores the event's listeners. */
function intercept(event: string, listener: Listener): () => void {
  const real = process.rawListeners(event);
  const install = (listeners: Listener[]) => {
    process.removeAllListeners(event);
    for (const listener of listeners) process.on(event, listener);
  };
  install([listener]);
  return () => install(real);
}
