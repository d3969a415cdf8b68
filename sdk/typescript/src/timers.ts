// `setTimeout` and its relatives.
//
// API clients set a timeout around each call. It must not fire while the host retries the request, nor cost a write.
// So a timer is only an entry in a queue until the requests that began before its due time have ended. Once none is
// outstanding, one sleep, the *alarm*, waits for the earliest timer. Every decision depends only on the journal, and is
// therefore the same in a replay.

import { ambient } from "./ambient.js";
import { minutes, seconds } from "./duration.js";
import type { Outcome, Steps, TimerQueue } from "./steps.js";

/** The timers without a delay that may fire between two completions. Beyond that, the flow is probably polling. */
const BURST_MAX = 1_000;
/** The alarms in a row that may serve unreferenced intervals, or a flow that has returned or been cancelled. */
const IDLE_ALARMS_MAX = 1_000;
/** How long after its return a flow waits for timeouts. This covers the backoff of a call that it did not await. */
const LINGER_MS = minutes(5);
/** An overdue timer of this age may be the timeout of a request that the host has retried. */
const SLOW_CALL_MS = seconds(5);
/** The longest delay of Node.js. A longer one takes several alarms, so that it need not be within the flow's age. */
const ALARM_MS_MAX = 2 ** 31 - 1;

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
  /** If this returns `false`, nobody would notice the timer, and it is not worth a step. */
  isObserved?: () => boolean;
  #isClosed = false;
  #id?: number;
  readonly #timers = (ambient.steps.timers ??= new Timers(ambient.steps)) as Timers;

  constructor(
    readonly callback: Callback,
    readonly values: unknown[],
    readonly delay: number,
    readonly repeats: boolean,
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

  refresh(): this {
    this.#timers.remove(this);
    if (!this.#isClosed) this.#timers.add(this);
    return this;
  }

  close(): this {
    this.#isClosed = true;
    this.#timers.remove(this);
    if (this.#id) this.#timers.numbered.delete(this.#id);
    return this;
  }

  [Symbol.toPrimitive](): number {
    if (!this.#id) this.#timers.numbered.set((this.#id = ++this.#timers.latestId), this);
    return this.#id;
  }
}

interface Alarm {
  handle: number;
  due: number;
  /** The number of alarms that preceded this one without any other completion. */
  idleAlarms: number;
  /** The number of steps that had been cancelled when it started. */
  cancellations: number;
}

class Timers implements TimerQueue {
  /** The timers whose handles have been converted to numbers. */
  readonly numbered = new Map<number, Timer>();
  latestId = 0;

  readonly #steps: Steps;
  /** The timers without a delay, in the order of their creation. */
  readonly #ready = new Set<Timer>();
  /** The other timers, ordered by due time and sequence. */
  readonly #delayed: Timer[] = [];
  #sequence = 0;
  /** Timers up to this one have lost a race. */
  #latestDismissed = 0;
  #alarm?: Alarm;
  /** The due time of the latest alarm. It counts as reached even if the host's clock says otherwise. */
  #reached = 0;
  #burst = 0;
  #idleAlarms = 0;
  #lingersUntil?: number;

  constructor(steps: Steps) {
    this.#steps = steps;
  }

  add(timer: Timer): void {
    timer.sequence = ++this.#sequence;
    timer.due = this.#now() + timer.delay;
    if (timer.delay === 0) this.#ready.add(timer);
    else this.#delayed.splice(this.#positionOf(timer), 0, timer);
  }

  remove(timer: Timer): void {
    if (timer.sequence === 0) return;
    if (timer.delay === 0) this.#ready.delete(timer);
    else this.#delayed.splice(this.#positionOf(timer), 1);
    timer.sequence = 0;
  }

  begin(): void {
    // Top-level code has set these. They count from the start of each flow.
    for (const timer of this.#delayed) timer.due = this.#now() + timer.delay;
  }

  dismiss(): void {
    this.#latestDismissed = this.#sequence;
  }

  onCompletion(): void {
    this.#burst = this.#idleAlarms = 0;
  }

  keepsAlive(): boolean {
    const end = (this.#lingersUntil ??= this.#now() + LINGER_MS);
    const holds = (timer: Timer) => this.#isExpected(timer) && !timer.repeats && timer.due <= end;
    const [ready] = this.#ready;
    return this.#idleAlarms < IDLE_ALARMS_MAX && ((ready && holds(ready)) || this.#pending().some(holds));
  }

  end(): void {
    const count = this.#pending().filter((timer) => this.#isExpected(timer)).length;
    if (count > 0) console.warn(`the flow has ended with ${count} pending timer(s): await, clear or unref them`);
  }

  poll(): (() => void) | undefined {
    const overdue = this.#overdue();
    const hasReady = this.#ready.size > 0 && this.#burst < BURST_MAX;
    if (overdue && !(hasReady && this.#mayBeTimeout(overdue))) return this.#fireDelayed;
    if (hasReady) return this.#fireReady;
    if (this.#steps.requestCount > 0) return undefined;

    const due = this.#nextWakeup();
    if (due !== undefined && this.#steps.isInterrupted) return () => this.#skipTo(due);
    if (this.#alarm?.due === due) return undefined;
    if (this.#alarm) this.#steps.withdraw(this.#alarm.handle);
    this.#alarm = due === undefined ? undefined : this.#startAlarm(due);
    return undefined;
  }

  #now(): number {
    return this.#steps.hasStarted ? Math.max(this.#steps.now(), this.#reached) : 0;
  }

  /** Returns the earliest timer with a delay, if it may fire now. */
  #overdue(): Timer | undefined {
    const timer = this.#delayed[0];
    if (!timer || timer.due > this.#now()) return undefined;
    // Timers that start requests could otherwise keep a flow going forever after it has returned.
    return this.#steps.hasRequestBefore(this.#steps.hasSettled ? Infinity : timer.due) ? undefined : timer;
  }

  /** Such a timer lets those without a delay go first, because a client may yield before it clears its timeout. */
  #mayBeTimeout({ due, delay }: Timer): boolean {
    return due > this.#reached && this.#now() - (due - delay) >= SLOW_CALL_MS;
  }

  #pending(): Timer[] {
    return [...this.#ready, ...this.#delayed];
  }

  #isExpected(timer: Timer): boolean {
    return timer.isReferenced && timer.sequence > this.#latestDismissed;
  }

  /** Whether the flow has steps in flight besides the alarm. */
  #hasOtherSteps(): boolean {
    return this.#steps.inFlightCount > (this.#alarm ? 1 : 0);
  }

  #positionOf({ due, sequence }: Timer): number {
    let low = 0;
    for (let high = this.#delayed.length; low < high; ) {
      const middle = (low + high) >> 1;
      const other = this.#delayed[middle];
      if (other.due < due || (other.due === due && other.sequence < sequence)) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  /**
   * An unreferenced interval is usually the housekeeping of a library, and must not wake a run every minute while that
   * waits for days. But if the flow waits for nothing except timers, it may depend on the interval.
   */
  #nextWakeup(): number | undefined {
    if (this.#ready.size > 0) return this.#now() + 1;
    const servesAll = !this.#hasOtherSteps() && this.#idleAlarms < IDLE_ALARMS_MAX && !this.#steps.isInterrupted;
    const wakes = (timer: Timer) => timer.isObserved?.() ?? (servesAll || timer.isReferenced || !timer.repeats);
    const timer = this.#delayed.find(wakes);
    return timer && Math.min(timer.due, this.#now() + ALARM_MS_MAX);
  }

  /** The sleep has a duration instead of a time, because the flow's clock may lag, and a timer must not be early. */
  #startAlarm(due: number): Alarm {
    const alarm = { handle: 0, due, idleAlarms: this.#idleAlarms, cancellations: this.#steps.cancellations };
    alarm.handle = this.#steps.startAlarm(due - this.#now(), this.#onAlarm, alarm);
    return alarm;
  }

  readonly #onAlarm = (outcome: Outcome, handle: number, alarm: Alarm): void => {
    this.#alarm = undefined;
    this.#idleAlarms = alarm.idleAlarms + 1;
    if (outcome.tag === "response") {
      this.#reached = alarm.due;
      return;
    }
    // A timer cannot fail. Unless another step tells the flow about the error, its next step has to.
    const isReported = this.#hasOtherSteps() || this.#steps.cancellations > alarm.cancellations + 1;
    if (isReported && outcome.val.kind === "cancelled") return;
    this.#idleAlarms = 0;
    this.#steps.interrupt(handle, outcome);
  };

  /** Lets an interrupted flow get to its next step without waiting. */
  #skipTo(due: number): void {
    if (++this.#idleAlarms > IDLE_ALARMS_MAX) this.#steps.throwIfInterrupted();
    this.#reached = due;
    this.#burst = 0;
  }

  readonly #fireReady = (): void => {
    this.#burst++;
    this.#fire(this.#ready.values().next().value!);
  };

  readonly #fireDelayed = (): void => this.#fire(this.#delayed[0]);

  #fire(timer: Timer): void {
    this.remove(timer);
    if (timer.repeats) this.add(timer);
    timer.callback(...timer.values);
  }
}

const toDelay = (delay: unknown) => (Number(delay) >= 1 ? Math.trunc(Number(delay)) : 0);

function clear(handle?: unknown): void {
  const timer = handle instanceof Timer ? handle : (ambient.steps.timers as Timers)?.numbered.get(Number(handle));
  timer?.close();
}

/** @internal */
export const timerFunctions = {
  setTimeout: (callback: Callback, delay?: unknown, ...values: unknown[]) =>
    new Timer(callback, values, toDelay(delay), false),
  setInterval: (callback: Callback, delay?: unknown, ...values: unknown[]) =>
    new Timer(callback, values, toDelay(delay) || 1, true),
  setImmediate: (callback: Callback, ...values: unknown[]) => new Timer(callback, values, 0, false),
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
