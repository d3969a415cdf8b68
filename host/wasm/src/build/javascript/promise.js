// A Promise whose callbacks run on demand.
//
// The engine runs its own job queue only for asynchronous component exports, and the contract's are synchronous. The
// build therefore turns `async` functions into generators, which use this class through `globalThis.Promise`.

const jobs = [];
const unhandled = new Map();

export const queueMicrotask = (job) => void jobs.push(job);

/** Runs callbacks until there are none left. */
export function runJobs() {
  while (jobs.length > 0) for (const job of jobs.splice(0)) job();
}

/** Throws the reason of the first rejected promise that has no handler. */
export function throwUnhandled() {
  for (const reason of unhandled.values()) throw reason;
}

export class QueuedPromise {
  /** Callbacks that wait for the result, or `null` once there is one. */
  #waiting = [];
  #rejected = false;
  #result;

  constructor(executor) {
    this.#follow(executor);
  }

  then(onFulfilled, onRejected) {
    unhandled.delete(this);
    return new QueuedPromise((resolve, reject) => {
      (this.#waiting ?? jobs).push(() => {
        const handler = this.#rejected ? onRejected : onFulfilled;
        if (typeof handler !== "function") return (this.#rejected ? reject : resolve)(this.#result);
        try {
          resolve(handler(this.#result));
        } catch (error) {
          reject(error);
        }
      });
    });
  }

  static resolve(value) {
    return value instanceof this ? value : new this((resolve) => resolve(value));
  }

  /** Takes the first result that `executor` reports. */
  #follow(executor) {
    let calls = 0;
    const reject = (reason) => void (calls++ === 0 && this.#settle(true, reason));
    try {
      executor((value) => void (calls++ === 0 && this.#resolve(value)), reject);
    } catch (error) {
      reject(error);
    }
  }

  #resolve(value) {
    try {
      if (value === this) throw new TypeError("a promise cannot resolve to itself");
      const then = Object(value) === value && value.then;
      if (typeof then === "function") jobs.push(() => this.#follow(then.bind(value)));
      else this.#settle(false, value);
    } catch (error) {
      this.#settle(true, error);
    }
  }

  #settle(rejected, result) {
    if (rejected && this.#waiting.length === 0) unhandled.set(this, result);
    for (const job of this.#waiting) jobs.push(job);
    this.#waiting = null;
    this.#rejected = rejected;
    this.#result = result;
  }
}

// `all`, `race`, `catch`, `finally` and the others are specified in terms of the constructor and `then`.
Object.setPrototypeOf(QueuedPromise, Promise);
Object.setPrototypeOf(QueuedPromise.prototype, Promise.prototype);
