// A Promise whose callbacks run on demand.
//
// The engine runs its own job queue only for asynchronous component exports, and the contract's are synchronous. The
// build therefore turns `async` functions into generators, which `runAsync` drives. Every `await` passes through this
// file, and closures and objects are expensive in the engine, so it creates as few as it can.

/** Pairs of a callback and its argument. */
let jobs = [];
let unhandled = new Map();

/** The executor of a promise that this module settles itself. */
const SETTLED_HERE = Symbol();
const invoke = (callback) => callback();

export function queueMicrotask(callback) {
  if (typeof callback !== "function") throw new TypeError("the callback must be a function");
  jobs.push(invoke, callback);
}

/** Callbacks that run when there are no jobs left. */
let lateJobs = [];

/** Queues a callback as `process.nextTick` does in an `async` function. */
export const afterJobs = (callback) => void lateJobs.push(callback);

/** Runs callbacks until there are none left. */
export function runJobs() {
  while (jobs.length > 0 || lateJobs.length > 0) {
    if (jobs.length === 0) {
      // The loop also visits the callbacks that are added meanwhile.
      for (const callback of lateJobs) callback();
      lateJobs = [];
    }
    const batch = jobs;
    jobs = [];
    for (let index = 0; index < batch.length; index += 2) (0, batch[index])(batch[index + 1]);
  }
}

/** Runs `call` and the callbacks that result from it, and no others. Unit tests use this to enter a flow. */
export function runApart(call, rejections) {
  const outer = [jobs, lateJobs, unhandled];
  [jobs, lateJobs, unhandled] = [[], [], rejections];
  try {
    const result = call();
    runJobs();
    return result;
  } finally {
    [jobs, lateJobs, unhandled] = outer;
  }
}

/** Returns the reasons of the rejected promises that have no handler. */
export const unhandledRejections = () => (unhandled.size > 0 ? unhandled.values() : []);

/** Runs an `async` function's generator and returns its promise. `build.js` puts this in place of esbuild's helper. */
export let runAsync;

/** Returns a promise for `settle`. */
export const createPromise = () => new QueuedPromise(SETTLED_HERE);

/** Gives a pending promise its result, which must not be a thenable. */
export let settle;

let follow, resolve, subscribe;

/** Returns `value` if it is a promise that can be subscribed to. A subclass may override `then`. */
function toPromise(value) {
  if (value?.constructor === QueuedPromise) return value;
  const promise = new QueuedPromise(SETTLED_HERE);
  resolve(promise, value);
  return promise;
}

export class QueuedPromise {
  /** Undefined until there is a result. */
  #rejected;
  /** The result. Until there is one, the callback that waits for it, or an array of several. */
  #result;

  constructor(executor) {
    if (executor === SETTLED_HERE) return;
    if (typeof executor !== "function") throw new TypeError("the executor must be a function");
    follow(this, executor);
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
    if (this.constructor === QueuedPromise) return derived;
    const Species = this.constructor[Symbol.species] ?? QueuedPromise;
    return new Species((fulfill, reject) => derived.then(fulfill, reject));
  }

  static resolve(value) {
    return value?.constructor === this ? value : new this((fulfill) => fulfill(value));
  }

  /** Unlike the built-in version, this allocates nothing per promise, which a large fan-out depends on. */
  static all(values) {
    if (this !== QueuedPromise) return super.all(values);
    const all = new QueuedPromise(SETTLED_HERE);
    const sources = [...values].map(toPromise);
    let remaining = sources.length;
    const onSettled = (source) => {
      if (all.#rejected) return;
      if (source.#rejected) settle(all, true, source.#result);
      else if (--remaining === 0) settle(all, false, sources.map((source) => source.#result));
    };
    for (const source of sources) subscribe(source, onSettled);
    if (remaining === 0) settle(all, false, []);
    return all;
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
      if (promise.#rejected === undefined) {
        const waiting = promise.#result;
        if (typeof waiting === "object") waiting.push(callback);
        else promise.#result = waiting ? [waiting, callback] : callback;
        return;
      }
      if (promise.#rejected) unhandled.delete(promise);
      jobs.push(callback, promise);
    };

    settle = (promise, rejected, result) => {
      const waiting = promise.#result;
      if (typeof waiting === "function") jobs.push(waiting, promise);
      else if (waiting) for (const callback of waiting) jobs.push(callback, promise);
      else if (rejected) unhandled.set(promise, result);
      promise.#rejected = rejected;
      promise.#result = result;
    };

    runAsync = (receiver, args, body) => {
      const promise = new QueuedPromise(SETTLED_HERE);
      const generator = body.apply(receiver, args);
      const resume = (source) => {
        try {
          const { done, value } = source?.#rejected ? generator.throw(source.#result) : generator.next(source?.#result);
          if (done) resolve(promise, value);
          else subscribe(toPromise(value), resume);
        } catch (error) {
          settle(promise, true, error);
        }
      };
      resume();
      return promise;
    };
  }
}

// `race`, `catch`, `finally` and the others are specified in terms of the constructor and `then`.
Object.setPrototypeOf(QueuedPromise, Promise);
Object.setPrototypeOf(QueuedPromise.prototype, Promise.prototype);
Object.defineProperty(QueuedPromise, "name", { value: "Promise" });

// Only code that the build has not seen can obtain one of the engine's promises, which would never settle.
Promise.prototype.then = () => {
  throw new Error("`async` code from `eval` or `new Function` cannot run in a pack: generate it before the build");
};
