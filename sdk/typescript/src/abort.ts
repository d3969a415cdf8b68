// `AbortController` and `AbortSignal`, which sdk/runtime/features/abort.js installs as globals.
//
// A timer that wakes a waiting run costs a *step*, an operation that the host records. So, unlike in a polyfill, a
// signal tracks its listeners, and an `AbortSignal.timeout` that nothing listens to wakes nothing.

import { type Timer, timerFunctions } from "./timers.js";

/** Keeps other modules from constructing a signal. */
const INTERNAL = Symbol("internal");

/** Aborts a signal and its dependents. The class's static block defines it, because it needs the private fields. */
let abort: (signal: FlowAbortSignal, reason: unknown) => void;

const toReason = (reason: unknown) =>
  reason === undefined ? new DOMException("This operation was aborted", "AbortError") : reason;

/** @internal */
export class FlowAbortSignal extends EventTarget {
  /** `undefined` until the signal is aborted. */
  #reason: unknown;
  #handler: ((event: Event) => unknown) | null = null;
  readonly #listeners: unknown[] = [];
  /** The results of `any` that include this signal. */
  #dependents: FlowAbortSignal[] | undefined;
  /**
   * The timers that would abort this signal. Such a timer is set aside while nothing listens, so a new listener must
   * call its `observe` to make it wake the run again.
   */
  #timers: Timer[] | undefined;

  constructor(key: symbol) {
    if (key !== INTERNAL) throw new TypeError("Illegal constructor");
    super();
  }

  static abort(reason?: unknown): FlowAbortSignal {
    const signal = new FlowAbortSignal(INTERNAL);
    signal.#reason = toReason(reason);
    return signal;
  }

  static timeout(delay: number): FlowAbortSignal {
    if (typeof delay !== "number") throw new TypeError("the delay must be a number");
    if (!Number.isInteger(delay) || delay < 0) throw new RangeError("the delay must be an integer of at least 0");
    const signal = new FlowAbortSignal(INTERNAL);
    const expire = () => abort(signal, new DOMException("The operation was aborted due to timeout", "TimeoutError"));
    const timer = timerFunctions.setTimeout(expire, delay).unref();
    timer.isObserved = () => signal.#isObserved();
    signal.#timers = [timer];
    return signal;
  }

  static any(signals: Iterable<AbortSignal>): FlowAbortSignal {
    const sources = [...signals];
    const aborted = sources.find((source) => source.aborted);
    if (aborted) return FlowAbortSignal.abort(aborted.reason);
    const signal = new FlowAbortSignal(INTERNAL);
    for (const source of sources) {
      if (source instanceof FlowAbortSignal) {
        (source.#dependents ??= []).push(signal);
        if (source.#timers) (signal.#timers ??= []).push(...source.#timers);
      } else {
        source.addEventListener("abort", () => abort(signal, source.reason));
      }
    }
    return signal;
  }

  get aborted(): boolean {
    return this.#reason !== undefined;
  }

  get reason(): unknown {
    return this.#reason;
  }

  get onabort(): ((event: Event) => unknown) | null {
    return this.#handler;
  }

  set onabort(handler) {
    this.#handler = typeof handler === "function" ? handler : null;
    if (this.#handler) this.addEventListener("abort", FlowAbortSignal.#callHandler);
    else this.removeEventListener("abort", FlowAbortSignal.#callHandler);
  }

  throwIfAborted(): void {
    if (this.aborted) throw this.#reason;
  }

  addEventListener(type: string, listener: any, options?: any): void {
    super.addEventListener(type, listener, options);
    if (!this.#listeners.includes(listener)) this.#listeners.push(listener);
    this.#timers?.forEach((timer) => timer.observe());
  }

  removeEventListener(type: string, listener: any, options?: any): void {
    super.removeEventListener(type, listener, options);
    const position = this.#listeners.indexOf(listener);
    if (position >= 0) this.#listeners.splice(position, 1);
  }

  get [Symbol.toStringTag](): string {
    return "AbortSignal";
  }

  static #callHandler(this: FlowAbortSignal, event: Event): void {
    this.#handler?.(event);
  }

  #isObserved(): boolean {
    if (this.aborted) return false;
    return this.#listeners.length > 0 || (this.#dependents?.some((dependent) => dependent.#isObserved()) ?? false);
  }

  static {
    abort = (signal, reason) => {
      // Every signal is marked before any listener runs.
      const aborted: FlowAbortSignal[] = [];
      const pending = [signal];
      for (const next of pending) {
        if (next.aborted) continue;
        next.#reason = reason;
        aborted.push(next);
        pending.push(...(next.#dependents ?? []));
      }
      for (const next of aborted) next.dispatchEvent(new Event("abort"));
    };
  }
}

/** @internal */
export class FlowAbortController {
  readonly #signal = new FlowAbortSignal(INTERNAL);

  get signal(): FlowAbortSignal {
    return this.#signal;
  }

  abort(reason?: unknown): void {
    abort(this.#signal, toReason(reason));
  }

  get [Symbol.toStringTag](): string {
    return "AbortController";
  }
}
