// Executes a flow in Node.js, in the environment that it has in a pack.

import { FlowAbortController, FlowAbortSignal } from "./abort.js";
import { ambient } from "./ambient.js";
import { PartsBlob, PartsFile, createBlob } from "./blob.js";
import { provideSettings } from "./config.js";
import { durableFetch } from "./fetch.js";
import { PartsFormData } from "./form-data.js";
import { FetchHeaders } from "./headers.js";
import { watchedCombinators } from "./race.js";
import { FetchRequest } from "./request.js";
import { FetchResponse } from "./response.js";
import { type StepHost, Steps } from "./steps.js";
import type { World } from "./test-world.js";
import { timerFunctions } from "./timers.js";
import { virtualDate, virtualRandom } from "./virtual.js";

type Listener = (...values: any[]) => void;
declare const process: {
  rawListeners(event: string): Listener[];
  removeAllListeners(event: string): void;
  on(event: string, listener: Listener): void;
};
declare function setImmediate(callback: (value: unknown) => void): void;

const FLOW_GLOBALS = {
  AbortController: FlowAbortController,
  AbortSignal: FlowAbortSignal,
  Blob: PartsBlob,
  File: PartsFile,
  FormData: PartsFormData,
  Headers: FetchHeaders,
  Request: FetchRequest,
  Response: FetchResponse,
  ...timerFunctions,
};

const realSetImmediate = setImmediate;
const realFetch = fetch;
let isExecuting = false;

// A client that is created at the top level of a module keeps the `fetch` that it finds there.
globalThis.fetch = (input, init) => (isExecuting ? (durableFetch(input, init) as any) : realFetch(input, init));

/** Where the `fetch` of Node.js finds its connections. Reading `Headers` loads it, before any global is replaced. */
const DISPATCHERS = [1, 2].map((version) => Symbol.for(`undici.globalDispatcher.${version}`));
void Headers;

/** Keeps a client that has found the real `fetch` from calling the real API. */
const OFFLINE = {
  dispatch() {
    throw new Error("a flow has called the real fetch: import forebay-sdk/testing before the pack");
  },
};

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
  readonly #world: World;

  constructor(journal: Pick<StepHost, "start" | "withdraw">, clock: number, world: World) {
    this.clock = clock;
    this.#world = world;
    const settlers = new WeakMap<Promise<unknown>, { resolve: Listener; reject: Listener; caller: Error }>();
    this.steps = new Steps({
      ...journal,
      now: () => this.clock,
      createPromise() {
        let resolve!: Listener, reject!: Listener;
        const promise = new Promise((...functions) => ([resolve, reject] = functions));
        settlers.set(promise, { resolve, reject, caller: new Error() });
        return promise;
      },
      fulfill: (promise, value) => settlers.get(promise)!.resolve(value),
      reject(promise, error) {
        const { reject, caller } = settlers.get(promise)!;
        if (error instanceof Error) Reflect.set(error, "stack", caller.stack?.replace("Error", () => String(error)));
        reject(error);
      },
    });
  }

  /** Calls the flow's code, and waits until all promise callbacks have run. */
  async enter<T>(call: () => T): Promise<T> {
    provideSettings((name) => this.#world.settings[name]);
    Object.assign(ambient, { steps: this.steps, readBlob: this.#world.readBlob, createBlob });
    const dispatchers = Object.fromEntries(DISPATCHERS.filter((key) => key in globalThis).map((key) => [key, OFFLINE]));
    const restorers = [
      replace(globalThis, { ...FLOW_GLOBALS, ...dispatchers, Date: virtualDate(() => this.clock) }),
      replace(Math, { random: this.#random }),
      replace(Promise, watchedCombinators(Promise, (losers) => this.steps.dismiss(losers))),
      intercept("unhandledRejection", (reason, promise) => this.unhandled.set(promise, reason)),
      intercept("rejectionHandled", (promise) => this.unhandled.delete(promise)),
    ];
    isExecuting = true;
    try {
      const result = call();
      await new Promise((idle) => realSetImmediate(idle));
      return result;
    } finally {
      isExecuting = false;
      for (const restore of restorers) restore();
    }
  }
}

/** Returns the function that restores the properties. */
function replace(target: object, properties: object): () => void {
  const real = Object.fromEntries(Reflect.ownKeys(properties).map((key) => [key, Reflect.get(target, key)]));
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
