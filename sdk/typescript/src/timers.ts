// `setTimeout` and its relatives, which sdk/runtime/features/timers.js installs as globals.
//
// Timers are entries in a queue, which the event loop in steps.ts polls. While a *step* (an operation of the host, such
// as a request) is in flight, the first timer becomes the timeout of the wait for that step. The host stores nothing
// for such a timeout unless it fires, and does not count attempts that it retries. With no step in flight, a sleep step
// serves as the *alarm*.
//
// Every decision depends only on what the host has recorded, and is therefore the same if it runs the flow again. A
// *shielded* timer was set within `ctx.compensate`, and keeps working after the run is cancelled. A timer is
// *unreferenced* after `unref()`, as in Node.js. A *completion* is the end of a step. `shortCount` counts the steps in
// flight that end by themselves, such as requests, and `openScopes` the unfinished calls of `ctx.compensate`.

import { ambient } from "./ambient.js";
import { days } from "./duration.js";
import type { Steps, Task, TimerQueue } from "./steps.js";

/** The timers without a delay that may fire between two completions. Beyond that, the flow is probably polling. */
const BURST_MAX = 1_000;
/** The alarms in a row that may serve unreferenced intervals. */
const IDLE_ALARMS_MAX = 1_000;
/** The new timers that may fire after a cancellation, so that a client's retries end and the flow can compensate. */
const CANCELLED_TIMERS_MAX = 100;
/**
 * How long a flow whose function has settled serves unreferenced timeouts. A library sends its queue from one, and
 * relies on a server to live that long. A later one is more likely to poll or to clean up.
 */
const FLUSH_MS_MAX = 15_000;
/** The longest delay of Node.js. A longer one takes several alarms, so that it need not be within the flow's age. */
const ALARM_MS_MAX = 2 ** 31 - 1;
/**
 * A timer that never fires, and only measures the time. The host reports the elapsed time only of a wait that has a
 * timeout, and the other timers' clock depends on that.
 */
const NEVER_MS = days(3_650);

type Callback = (...values: any[]) => unknown;

/**
 * The handle of a timer, with the methods that it has in Node.js.
 *
 * @internal
 */
export class Timer {
  /** Orders the timers that are due at the same time. It is 0 unless the timer is pending. */
  sequence = 0;
  due = 0;
  isReferenced = true;
  /**
   * If this returns `false`, the timer runs none of the flow's code, and is not worth a step. Only the timer of an
   * `AbortSignal.timeout` has it, and is observed while its signal has a listener.
   */
  isObserved?: () => boolean;
  /** Whether it has been moved out of the main queue, because nothing observes it. */
  isParked = false;
  readonly isShielded = ambient.steps.isShielded;
  isClosed = false;
  #id?: number;
  readonly #timers = (ambient.steps.timers ??= new Timers(ambient.steps)) as Timers;

  constructor(
    readonly callback: Callback,
    readonly values: unknown[],
    readonly delay: number,
    readonly kind: "timeout" | "interval" | "immediate",
  ) {
    if (typeof callback !== "function") throw new TypeError("the callback of a timer must be a function");
    this.#timers.add(this);
  }

  ref(): this {
    this.isReferenced = true;
    return this;
  }

  unref(): this {
    this.isReferenced = false;
    return this;
  }

  hasRef(): boolean {
    return this.isReferenced;
  }

  /** Must be called when `isObserved` may have become `true`. */
  observe(): void {
    if (this.isParked) this.#timers.move(this, { isParked: false });
  }

  refresh(): this {
    this.#timers.remove(this);
    if (!this.isClosed) this.#timers.add(this);
    return this;
  }

  close(): this {
    this.isClosed = true;
    this.#timers.remove(this);
    if (this.#id) this.#timers.numbered.delete(this.#id);
    return this;
  }

  [Symbol.toPrimitive](): number {
    if (!this.#id) this.#timers.numbered.set((this.#id = ++this.#timers.latestId), this);
    return this.#id;
  }
}

class Timers implements TimerQueue {
  /** The timers whose handles have been converted to numbers. */
  readonly numbered = new Map<number, Timer>();
  latestId = 0;

  readonly #steps: Steps;
  /** Ordered by due time and sequence. */
  readonly #queue: Timer[] = [];
  /** The same for timers that nothing observes. A loop may leave thousands, which no step should have to look at. */
  readonly #parked: Timer[] = [];
  #sequence = 0;
  #burst = 0;
  #idleAlarms = 0;
  /** How many more unshielded timers may fire. It is set when the first one fires after a cancellation. */
  #allowance?: number;

  constructor(steps: Steps) {
    this.#steps = steps;
  }

  add(timer: Timer): void {
    timer.sequence = ++this.#sequence;
    // A timeout of 0 ms is ordered like one of 1 ms, as in Node.js, but nothing waits for it to be due.
    timer.due = this.#steps.time + (timer.delay || (timer.kind === "immediate" ? 0 : 1));
    // The timeout around a client's request is usually the only timer, and `splice` is expensive.
    if (this.#queue.length === 0) this.#queue[0] = timer;
    else this.#queue.splice(positionOf(timer, this.#queue), 0, timer);
  }

  remove(timer: Timer): void {
    if (timer.sequence === 0) return;
    const list = timer.isParked ? this.#parked : this.#queue;
    if (list.length === 1) list.length = 0;
    else list.splice(positionOf(timer, list), 1);
    timer.sequence = 0;
    timer.isParked = false;
  }

  move(timer: Timer, { isParked }: { isParked: boolean }): void {
    const { sequence } = timer;
    const list = isParked ? this.#parked : this.#queue;
    this.remove(timer);
    timer.sequence = sequence;
    timer.isParked = isParked;
    list.splice(positionOf(timer, list), 0, timer);
  }

  advance(elapsed: bigint): void {
    this.#steps.time += Number(elapsed);
    this.#burst = 0;
    if (this.#parked.length > 0) this.#fireParked();
  }

  poll(): Task | undefined {
    const steps = this.#steps;
    for (let index = 0, timer; (timer = this.#queue[index]) && timer.due <= steps.time + 1; index++) {
      if (!this.#mayFire(timer) || (timer.delay === 0 && this.#burst >= BURST_MAX)) continue;
      if (timer.delay > 0 && timer.due > steps.time) break;
      return this.#fire.bind(this, timer);
    }
    return steps.isCancelled && steps.inFlightCount === 0 && steps.openScopes === 0 ? this.#hasten() : undefined;
  }

  arm(): bigint | null {
    const steps = this.#steps;
    if (this.#queue.length === 0 && this.#parked.length === 0) return null;
    let next: Timer | undefined;
    for (let index = 0; (next = this.#queue[index]); ) {
      if (next.isObserved?.() === false) this.move(next, { isParked: true });
      else if (this.#wakes(next)) break;
      else index++;
    }
    const delay = next ? Math.max(1, next.due - steps.time) : NEVER_MS;
    if (steps.inFlightCount > 0) {
      this.#idleAlarms = 0;
      return BigInt(delay < NEVER_MS ? delay : NEVER_MS);
    }
    if (next) this.#startAlarm(next, Math.min(delay, ALARM_MS_MAX));
    return null;
  }

  peek(settledAt: number): { delay: number; fire: Task } | undefined {
    const mayFlush = (timer: Timer) => !timer.isObserved && timer.due <= settledAt + FLUSH_MS_MAX;
    if (!this.#queue.some((timer) => (timer.isReferenced || mayFlush(timer)) && this.#mayFire(timer))) return undefined;
    const timer = this.#queue.find((timer) => this.#mayFire(timer))!;
    return { delay: Math.max(0, timer.due - this.#steps.time), fire: () => this.#fire(timer) };
  }

  unfinished(): string[] {
    const describe = ({ kind, delay }: Timer) => `${kind === "interval" ? "an interval" : "a timer"} of ${delay} ms`;
    return this.#queue.filter((timer) => !timer.isObserved).map(describe);
  }

  #mayFire(timer: Timer): boolean {
    if (this.#allowance === 0 && !this.#isShielded(timer)) return false;
    const { horizon } = this.#steps;
    // The horizon is finite once the flow's function has settled. Intervals then stop, and so do distant timers.
    return horizon === Infinity || (timer.kind !== "interval" && (timer.due <= horizon || !!timer.isObserved));
  }

  /** Whether a timer is worth waking the run. Any other fires late, when something else has. */
  #wakes(timer: Timer): boolean {
    const steps = this.#steps;
    if (!this.#mayFire(timer)) return false;
    // The flow polls, probably for the outcome of a step.
    if (timer.delay === 0) return steps.shortCount === 0;
    if (timer.isReferenced || timer.kind !== "interval" || steps.shortCount > 0) return true;
    // This is usually the housekeeping of a library, and must not wake a run every minute while that waits for days.
    // But if the flow waits for nothing except timers, it may depend on the interval.
    return steps.inFlightCount === 0 && this.#idleAlarms < IDLE_ALARMS_MAX;
  }

  #startAlarm(timer: Timer, delay: number): void {
    this.#idleAlarms = timer.isReferenced ? 0 : this.#idleAlarms + 1;
    this.#steps.startAlarm(delay, (elapsed) => (this.#steps.time += elapsed));
  }

  /**
   * Lets a cancelled flow get past its next timer without waiting. The cancellation would end an alarm at once anyway.
   */
  #hasten(): Task | undefined {
    const next = this.#queue.find((timer) => this.#mayFire(timer) && timer.isObserved?.() !== false);
    if (!next) return undefined;
    this.#steps.time += Math.min(Math.max(0, next.due - this.#steps.time), NEVER_MS);
    return () => this.#fire(next);
  }

  #isShielded(timer: Timer): boolean {
    return timer.isShielded && this.#steps.openScopes > 0;
  }

  /** Nothing wakes the run for these, but the code that runs next may look at their signals. */
  #fireParked(): void {
    for (let timer; (timer = this.#parked[0]) && timer.due <= this.#steps.time; ) {
      this.remove(timer);
      timer.callback();
    }
  }

  #fire(timer: Timer): void {
    this.#fireParked();
    this.#steps.isShielded = this.#isShielded(timer);
    if (this.#steps.isCancelled && !this.#steps.isShielded && !timer.isObserved) {
      this.#allowance = (this.#allowance ?? this.#queue.length + CANCELLED_TIMERS_MAX) - 1;
    }
    if (timer.delay === 0) this.#burst++;
    this.remove(timer);
    timer.callback(...timer.values);
    if (timer.kind === "interval" && !timer.isClosed && timer.sequence === 0) this.add(timer);
  }
}

const compare = (left: Timer, right: Timer) => left.due - right.due || left.sequence - right.sequence;

/** Returns the index at which `timer` is, or belongs, in a sorted list. */
function positionOf(timer: Timer, list: Timer[]): number {
  let low = 0;
  for (let high = list.length; low < high; ) {
    const middle = (low + high) >> 1;
    if (list[middle] !== timer && compare(list[middle], timer) < 0) low = middle + 1;
    else high = middle;
  }
  return low;
}

const toDelay = (delay: unknown) => (Number(delay) >= 1 ? Math.trunc(Number(delay)) : 0);

function clear(handle?: unknown): void {
  const timer = handle instanceof Timer ? handle : (ambient.steps.timers as Timers)?.numbered.get(Number(handle));
  timer?.close();
}

/** @internal */
export const timerFunctions = {
  setTimeout: (callback: Callback, delay?: unknown, ...values: unknown[]) =>
    new Timer(callback, values, toDelay(delay), "timeout"),
  setInterval: (callback: Callback, delay?: unknown, ...values: unknown[]) =>
    new Timer(callback, values, toDelay(delay) || 1, "interval"),
  setImmediate: (callback: Callback, ...values: unknown[]) => new Timer(callback, values, 0, "immediate"),
  clearTimeout: (handle?: unknown) => clear(handle),
  clearInterval: (handle?: unknown) => clear(handle),
  clearImmediate: (handle?: unknown) => clear(handle),
};

const PROMISIFIED = Symbol.for("nodejs.util.promisify.custom");
Object.assign(timerFunctions.setTimeout, {
  [PROMISIFIED]: (delay: number, value: unknown) => new Promise((end) => timerFunctions.setTimeout(end, delay, value)),
});
Object.assign(timerFunctions.setImmediate, {
  [PROMISIFIED]: (value: unknown) => new Promise((end) => timerFunctions.setImmediate(end, value)),
});
