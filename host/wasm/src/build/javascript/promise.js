// A Promise whose callbacks run on demand.
//
// The engine runs its own job queue only for asynchronous component exports, and the contract's are synchronous. The
// build therefore turns `async` functions into generators, which `runAsync` drives. Every `await` passes through this
// file, and closures and objects are expensive in the engine, so it creates as few as it can.

/** Pairs of a callback and its argument. */
let jobs = [];
const unhandled = new Map();

/** The executor of a promise that this module settles itself. */
const SETTLED_HERE = Symbol();
const invoke = (callback) => callback();

export const queueMicrotask = (callback) => void jobs.push(invoke, callback);

/** Runs callbacks until there are none left. */
export function runJobs() {
  while (jobs.length > 0) {
    const batch = jobs;
    jobs = [];
    for (let index = 0; index < batch.length; index += 2) (0, batch[index])(batch[index + 1]);
  }
}

/** Throws the reason of the first rejected promise that has no handler. */
export function throwUnhandled() {
  if (unhandled.size > 0) throw unhandled.values().next().value;
}

/** Runs an `async` function's generator and returns its promise. `build.js` puts this in place of esbuild's helper. */
export let runAsync;

let follow, resolve, subscribe, settle;

export class QueuedPromise {
  /** Callbacks that wait for the result, or `null` once there is one. */
  #waiting = [];
  #rejected = false;
  #result;

  constructor(executor) {
    if (executor !== SETTLED_HERE) follow(this, executor);
  }

  then(onFulfilled, onRejected) {
    const derived = new QueuedPromise(SETTLED_HERE);
    subscribe(this, (source) => {
      const handler = source.#rejected ? onRejected : onFulfilled;
      if (typeof handler !== "function") return settle(derived, source.#rejected, source.#result);
      try {
        resolve(derived, handler(source.#result));
      } catch (error) {
        settle(derived, true, error);
      }
    });
    return derived;
  }

  static resolve(value) {
    return value instanceof this ? value : new this((fulfill) => fulfill(value));
  }

  static {
    /** Takes the first result that `executor` reports. */
    follow = (promise, executor) => {
      let calls = 0;
      const reject = (reason) => void (calls++ === 0 && settle(promise, true, reason));
      try {
        executor((value) => void (calls++ === 0 && resolve(promise, value)), reject);
      } catch (error) {
        reject(error);
      }
    };

    resolve = (promise, value) => {
      try {
        if (value === promise) throw new TypeError("a promise cannot resolve to itself");
        const then = (typeof value === "object" || typeof value === "function") && value?.then;
        if (typeof then === "function") jobs.push((executor) => follow(promise, executor), then.bind(value));
        else settle(promise, false, value);
      } catch (error) {
        settle(promise, true, error);
      }
    };

    /** Calls `callback` with the promise once it has a result. */
    subscribe = (promise, callback) => {
      if (promise.#waiting) return promise.#waiting.push(callback);
      if (promise.#rejected) unhandled.delete(promise);
      jobs.push(callback, promise);
    };

    settle = (promise, rejected, result) => {
      const waiting = promise.#waiting;
      if (rejected && waiting.length === 0) unhandled.set(promise, result);
      for (let index = 0; index < waiting.length; index++) jobs.push(waiting[index], promise);
      promise.#waiting = null;
      promise.#rejected = rejected;
      promise.#result = result;
    };

    runAsync = (receiver, args, body) => {
      const promise = new QueuedPromise(SETTLED_HERE);
      const generator = body.apply(receiver, args);
      const resume = (source) => {
        try {
          const { done, value } = source?.#rejected ? generator.throw(source.#result) : generator.next(source?.#result);
          if (done) return resolve(promise, value);
          // A subclass may override `then`.
          if (value instanceof QueuedPromise && value.constructor === QueuedPromise) return subscribe(value, resume);
          const awaited = new QueuedPromise(SETTLED_HERE);
          subscribe(awaited, resume);
          resolve(awaited, value);
        } catch (error) {
          settle(promise, true, error);
        }
      };
      resume();
      return promise;
    };
  }
}

// `all`, `race`, `catch`, `finally` and the others are specified in terms of the constructor and `then`.
Object.setPrototypeOf(QueuedPromise, Promise);
Object.setPrototypeOf(QueuedPromise.prototype, Promise.prototype);
