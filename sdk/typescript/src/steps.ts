// The event loop of a flow: connects its promises to the host's `steps` interface, and decides when it has ended.
//
// A *step* is an operation that the host carries out and records, and its *handle* is the host's number for it. A
// *short* step is one that the run always waits for, such as a request. To *withdraw* a step is to give it up.
// sdk/runtime/exports.js calls `follow`, then `mustWait` and `complete` in a loop, and then `finish`.
//
// A flow advances in *turns*: one completion, timer or task, followed by all promise callbacks that it causes. Once a
// run is cancelled, its steps fail unless they are *shielded*. `ctx.compensate` opens a *scope* and shields its
// function. Shielded code passes that on to the promises and timers that it creates, and so to their callbacks, for as
// long as a scope is open. The promise of a callback is the result of `then`, or that of its `async` function. What it
// awaits plays no part, so a scope can share promises with other code.
//
// After the flow's function has settled, the run goes on while a short step is in flight, or a call or response that
// something listens to (see race.ts). A timer or sleep that remains may be the backoff of a retry, or may have lost a
// race. To find out, the flow *skips ahead*: its clocks move to that time, and the timer fires. If that has no effect,
// the run ends without waiting. Otherwise its new steps are held back until the skipped time has really passed, which
// is measured by an *alarm*: a sleep step that the flow's own code did not start.

import type { Completion, HostDue, HostErrorKind, HostResponse, Outcome, Scope, Step, StepHost } from "./contract.js";
import { Dependents, inspector } from "./dependents.js";
import { type Due, checkDue, minutes, toHostDue } from "./duration.js";
import { Failure, StepError, findCancellation, unwrapFailure } from "./failure.js";
import { Watched } from "./race.js";
import { keepShapes } from "./shapes.js";

/** How long a flow whose function has settled serves its timers and sleeps. */
const LINGER_MS = minutes(5);
/** The skips in a row that may have no effect. Beyond that, a timer probably keeps setting itself. */
const SKIPS_MAX = 1_000;
/** Roughly what a step adds to the journal, apart from its bodies. */
const STEP_BYTES = 1_024;
const RUN_CANCELLED = "the run was cancelled";

/** @internal */
export type Task = () => void;

/**
 * The timers of a flow. A pack has their code only if it sets one.
 *
 * @internal
 */
export interface TimerQueue {
  /** Returns a task that fires a timer, if one needs no further wait. */
  poll(): Task | undefined;
  /** Returns the timer to pass to `next`. If no step is in flight, it starts an alarm instead. */
  arm(): bigint | null;
  /** A completion has arrived, and the timer that was passed to `next` has run for this long. */
  advance(elapsed: bigint): void;
  /** If any timer may still have work to do, returns the time until the first timer, and a task that fires it. */
  peek(settledAt: number): { delay: number; fire: Task } | undefined;
  /** Describes the timers that remain, apart from those of `AbortSignal.timeout`. */
  unfinished(): string[];
}

/**
 * Converts a step's outcome to the value of its promise, or throws. `context` is an argument so that steps can share
 * one function, because closures are expensive in a pack.
 */
type Reader<T, C> = (outcome: Outcome, handle: number, context: C) => T;

const HANDLE = Symbol("handle");
const ROLE = Symbol("role");
const SHIELDED = Symbol("shielded");
const READER = Symbol("reader");
const CONTEXT = Symbol("context");
const RESOLVERS = Symbol("resolvers");
const UNLISTEN = Symbol("unlisten");

/** The promise of a step. It is also the step's record, which saves an object. */
type StepPromise<T = unknown> = Promise<T> & {
  /** Set once the host has the step. */
  [HANDLE]?: number;
  /**
   * `pause` is a sleep, wait or alarm. A call or the response is `awaited` while something listens to it, and otherwise
   * `detached`. A short step has no role, because a further property would make each request more expensive.
   */
  [ROLE]?: "pause" | "detached" | "awaited";
  [SHIELDED]?: true;
  [READER]: Reader<T, any>;
  [CONTEXT]: unknown;
  /** Set until the promise has settled. They refer to it, and only a garbage collection could free such a cycle. */
  [RESOLVERS]?: PromiseWithResolvers<any>;
  /** Removes the listener from the request's signal. */
  [UNLISTEN]?: Task;
};

keepShapes(Object.assign(Promise.resolve(), { [RESOLVERS]: null, [READER]: null, [CONTEXT]: null, [HANDLE]: null }));

/** A sleep or wait. A wait has a step only while the flow wants its result. */
interface Wait {
  promise: StepPromise;
  isSleep: boolean;
  /** Not set for a sleep. */
  dependents?: Dependents;
  deadline: number;
  /** Returns the step with its original deadline. */
  restart(): Step;
}

/** The state of a flow that has skipped ahead. */
interface Skip {
  count: number;
  /** The steps that start once the skipped time has really passed. */
  held: Map<StepPromise, Step>;
  /** Whether the flow has since started a step other than a sleep or wait, opened a scope or changed its output. */
  hasEffect: boolean;
  /** Whether the alarm for the skipped time has started. */
  isCatchingUp: boolean;
}

type Result = { value: unknown } | { error: unknown };

const SLEPT: Outcome = { tag: "response", val: { status: 200, headers: [], body: new Uint8Array() } };

/**
 * Copies a step's error without a stack, so that the engine gives it that of the `await` which throws it. Capturing the
 * caller's stack instead would make every step a sixth slower.
 */
function withoutStack(error: unknown): unknown {
  const hooks = Error as { prepareStackTrace?: unknown };
  const { prepareStackTrace } = hooks;
  hooks.prepareStackTrace = () => undefined;
  if (error instanceof StepError) {
    error = new StepError(error.code, error.message, error.response);
  } else if (error instanceof TypeError && error.cause instanceof StepError) {
    error = new TypeError(error.message, { cause: error.cause });
  }
  hooks.prepareStackTrace = prepareStackTrace;
  return error;
}

/**
 * Returns the response of a step that is not a request, or throws its error.
 *
 * @internal
 */
export function responseOf(outcome: Outcome, handle: number, label: string): HostResponse {
  if (outcome.tag === "response") return outcome.val;
  throw new StepError(outcome.val.kind, `step ${handle} (${label}) failed: ${outcome.val.message}`);
}

/**
 * Returns the scope for the option `connection`. `null` is what `ctx.connection` has if the run belongs to none.
 *
 * @internal
 */
export function scopeOf(connection: unknown): Scope | undefined {
  if (connection == null) return undefined;
  if (typeof connection !== "string") throw Failure.reject("`connection` must be the name or the ID of a connection");
  return { tag: "connection", val: connection };
}

/**
 * The steps of one flow.
 *
 * @internal
 */
export class Steps {
  readonly host: StepHost;
  /** By handle. A `Map` would take linear time, because the engine of packs hashes small integers badly. */
  readonly #inFlight: Record<number, StepPromise> = {};
  inFlightCount = 0;
  /** The steps in flight that end by themselves, such as requests. */
  shortCount = 0;
  /** The calls of child runs and the `ctx.respond` that are in flight, as far as something listens to them. */
  #awaitedCount = 0;
  /** The sleeps and waits whose result the flow wants. */
  #waits?: Map<StepPromise, Wait>;
  /** The waits that are new, or may have gained or lost their listeners since the flow last waited. */
  #changed?: Set<Wait>;
  /** The flow's answer to the request that caused it. */
  #response?: StepPromise;

  /** An estimate of the journal's size, from the responses so far. */
  journalBytes = 0;
  /** Whether the flow has changed its output, such as its messages or its state. */
  hasOutput = false;

  /** Whether the flow's function has been called. */
  hasStarted = false;
  #result?: Result;
  /** Set if the flow must end without doing anything else. */
  #isHalted = false;
  /** The {@link time} at which a flow whose function has settled stops serving timers. */
  #lingersUntil = Infinity;
  /**
   * The time beyond which timers.ts fires no timer. It is `#lingersUntil`, but infinite while a scope is open, because
   * a compensation may take as long as it needs.
   */
  horizon = Infinity;
  #skip?: Skip;
  /** The time to which the flow has skipped ahead. `Date.now` must return at least this. */
  skippedTo = 0;

  /** Whether the code that is running is shielded. */
  isShielded = false;
  /** Whether the host was last told to shield new steps. */
  #hostShield?: true;
  /** The calls of `compensate` that have not ended. */
  openScopes = 0;
  /** Whether the flow knows that its run has been cancelled. */
  isCancelled = false;
  /** Whether a step ended with `cancelled` before the flow's function had settled. */
  #wasCancelledInTime = false;
  /** The cancellation, if so far it has only ended an alarm. A timer cannot throw, so the flow has not seen it. */
  #unreported?: StepError;

  timers?: TimerQueue;
  /** The clock of timers, in milliseconds. It stands still while the host postpones one of the run's requests. */
  time = 0;
  #tasks?: Task[];
  /** If `mustWait` has set this, the caller must call it instead of waiting for a completion. */
  task?: Task;
  /** If there is no `task`, this is the timeout for the host's `next`, which waits for a completion. */
  timer: bigint | null = null;

  constructor(host: StepHost) {
    this.host = host;
  }

  now(): number {
    return Math.max(this.skippedTo, this.host.now());
  }

  /** Starts a short step. `signal` aborts a request. */
  start<T, C>(step: Step, read: Reader<T, C>, context: C, signal?: AbortSignal | null): Promise<T> {
    const promise = this.#createPromise(read, context);
    this.#begin(step, promise);
    this.shortCount++;
    if (signal) this.#listenForAbort(promise, signal);
    return promise;
  }

  /** Starts a call or the response, which the host completes even if the run has ended. */
  startDetached<T, C>(step: Step, read: Reader<T, C>, context: C): Promise<T> {
    const promise = this.#createPromise(read, context);
    this.#begin(step, promise);
    promise[ROLE] = "detached";
    if (step.tag === "respond") this.#response = promise;
    const onWanted = (isWanted: boolean) => {
      if (!promise[RESOLVERS]) return;
      this.#awaitedCount += isWanted ? 1 : -1;
      promise[ROLE] = isWanted ? "awaited" : "detached";
    };
    return new Watched(promise, onWanted, { isWanted: false });
  }

  /**
   * Starts a sleep or wait. A wait is withdrawn while nothing awaits it, and keeps its deadline.
   *
   * Otherwise it would consume a signal that is meant for a later wait. A step that is restarted or held back gets its
   * deadline as a time, because a delay would count from the later start.
   */
  wait<T, C>(due: Due | undefined, toStep: (due: HostDue | null) => Step, read: Reader<T, C>, context: C): Promise<T> {
    if (due !== undefined) checkDue(due);
    const deadline = due === undefined ? Infinity : due instanceof Date ? +due : Math.ceil(this.now() + +due);
    const restart = () => toStep(due === undefined ? null : toHostDue(new Date(deadline)));
    const step = due === undefined || this.#skip ? restart() : toStep(toHostDue(due));
    const promise = this.#createPromise(read, context);
    promise[ROLE] = "pause";
    const wait: Wait = { promise, isSleep: step.tag === "sleep", deadline, restart };
    const waits = (this.#waits ??= new Map()).set(promise, wait);
    this.#begin(step, promise);
    const onChange = () => void (this.#changed ??= new Set()).add(wait);
    if (!wait.isSleep) {
      wait.dependents = new Dependents(promise, onChange);
      onChange();
    }
    return new Watched(promise, (isWanted) => {
      if (!promise[RESOLVERS]) return;
      if (isWanted) waits.set(promise, wait);
      else waits.delete(promise);
      if (!wait.isSleep) onChange();
    });
  }

  /** Starts a sleep that only lets time pass. `onEnd` gets the milliseconds, which a cancellation cuts short. */
  startAlarm(delay: number, onEnd: (elapsed: number) => void): void {
    const startedAt = this.host.now();
    const read = (outcome: Outcome, handle: number) => {
      if (outcome.tag === "response") return onEnd(delay);
      const error = new StepError(outcome.val.kind, `step ${handle} (timer) failed: ${outcome.val.message}`);
      if (error.code !== "cancelled") this.#halt(error);
      else if (this.isCancelled) this.#unreported = error;
      onEnd(Math.min(delay, this.host.now() - startedAt));
    };
    this.isShielded = this.openScopes > 0;
    // An alarm is the only step that is never held back.
    const skip = this.#skip;
    this.#skip = undefined;
    const promise = this.#createPromise(read, null);
    promise[ROLE] = "pause";
    this.#begin({ tag: "sleep", val: toHostDue(delay) }, promise);
    this.#skip = skip;
  }

  /** Calls `scope` with a shield. It begins and ends in turns of their own. */
  compensate<T>(scope: () => T | PromiseLike<T>): Promise<T> {
    const { promise, resolve, reject } = Promise.withResolvers<T>();
    const leave = (settle: Task) =>
      this.#defer(() => {
        if (--this.openScopes === 0) {
          this.horizon = this.#lingersUntil;
          this.isShielded = false;
          inspector.tracePromises(null);
        }
        settle();
      });
    const fail = (error: unknown) => {
      // The cancellation must not hide that its compensation has failed.
      this.#unreported = undefined;
      leave(() => reject(error));
    };
    if (this.openScopes++ === 0) this.#traceShields();
    this.horizon = Infinity;
    if (this.#skip) this.#skip.hasEffect = true;
    this.#defer(() => {
      this.isShielded = true;
      new Promise<T>((run) => run(scope())).then((value) => leave(() => resolve(value)), fail);
    });
    return promise;
  }

  /** Gives each callback of a promise the shield of the code that has created that promise. */
  #traceShields(): void {
    const shielded = new WeakSet<Promise<unknown>>();
    inspector.tracePromises((promise, isNew) => {
      if (!isNew) this.isShielded = shielded.has(promise);
      else if (this.isShielded) shielded.add(promise);
    });
  }

  /** Gives the current shield to a callback that has no promise, and runs later in this turn. */
  keepShield(callback: Task): Task {
    if (this.openScopes === 0 || typeof callback !== "function") return callback;
    const { isShielded } = this;
    return () => {
      this.isShielded = isShielded;
      callback();
    };
  }

  /**
   * Notes that the flow changes its output. That is an effect, so any time that it has skipped must then really pass.
   */
  touchOutput(): void {
    this.hasOutput = true;
    if (this.#skip) this.#skip.hasEffect = true;
  }

  /** Throws if the run has been cancelled, unless the caller is shielded. */
  refuseIfCancelled(method: string): void {
    if (!this.isCancelled || this.isShielded) return;
    throw new StepError("cancelled", `${RUN_CANCELLED}, so \`ctx.${method}\` works only within \`ctx.compensate\``);
  }

  /** Calls the flow's function and observes its result, which `encode` converts as soon as it is there. */
  follow<C>(flow: (ctx: C) => unknown, ctx: C, encode: (value: unknown) => unknown): void {
    this.hasStarted = true;
    const succeed = (value: unknown) => {
      try {
        this.#conclude({ value: value === undefined ? null : encode(value) });
      } catch (error) {
        this.#fail(error);
      }
    };
    try {
      Promise.resolve(flow(ctx)).then(succeed, this.#fail);
    } catch (error) {
      this.#fail(error);
    }
  }

  readonly #fail = (thrown: unknown) => {
    const error = unwrapFailure(thrown);
    // The host can only send a request again if no step has followed it.
    if (error instanceof Failure && error.kind === "retry-step") return this.#halt(error);
    this.#conclude({ error });
  };

  #conclude(result: Result): void {
    this.#result = result;
    this.#lingersUntil = this.time + LINGER_MS;
    if (this.openScopes === 0) this.horizon = this.#lingersUntil;
  }

  /** Ends the flow with `error` at once, without waiting for its steps or timers. */
  #halt(error: unknown): void {
    this.#result = { error };
    this.#isHalted = true;
  }

  /**
   * Returns `true` if the flow needs another completion or has a {@link task}, and `false` if it has ended.
   *
   * All promise callbacks must have run before each call.
   */
  mustWait(): boolean {
    if (this.#isHalted) return false;
    if ((this.task = this.#tasks?.shift() ?? this.timers?.poll())) return true;
    if (this.#result && this.#isIdle(this.#result)) {
      if (this.timers || this.#waits) this.task = this.#skipAhead();
      return this.task !== undefined;
    }
    if (this.#changed) this.#updateWaits(this.#changed);
    if (this.#skip) return this.#catchUp(this.#skip);
    if (this.timers) this.timer = this.timers.arm();
    if (this.inFlightCount > 0) return true;
    this.#result ??= {
      error: this.isCancelled
        ? new StepError("cancelled", RUN_CANCELLED)
        : Failure.reject("the flow awaits something other than a step; use `ctx.sleep` or `ctx.waitFor` to wait"),
    };
    return false;
  }

  /** Advances the timers, and settles the promise of a step. */
  complete({ handle, outcome, elapsed }: Completion): void {
    this.timers?.advance(elapsed);
    if (outcome.tag === "timer") return;
    const promise = this.#inFlight[handle];
    delete this.#inFlight[handle];
    this.inFlightCount--;
    if (outcome.tag === "error") return this.#settle(promise, this.#noteError(outcome.val), handle);
    this.journalBytes += STEP_BYTES + outcome.val.body.length;
    this.#settle(promise, outcome, handle);
  }

  /** Notes a cancellation, and returns the outcome as the flow sees it. */
  #noteError({ kind, message }: { kind: HostErrorKind | "run-cancelled"; message: string }): Outcome {
    if (kind === "run-cancelled") {
      this.isCancelled = true;
      kind = "cancelled";
    }
    if (kind === "cancelled") {
      this.#wasCancelledInTime ||= !this.#result;
      this.#unreported = undefined;
    }
    return { tag: "error", val: { kind, message } };
  }

  /** Returns the value of a flow that has ended, or throws its error or the first of its `unhandled` rejections. */
  finish(unhandled: Iterable<unknown>): unknown {
    const result = this.#result!;
    // Timers have fired early, so whatever the flow has concluded from them must not be stored.
    if (this.#unreported) throw this.#unreported;
    const mayHaveUnfinished = this.timers || this.#waits || this.inFlightCount > 0;
    if (mayHaveUnfinished && !this.#isHalted && !this.isCancelled) this.#warnOfUnfinished();
    if ("error" in result) throw result.error;
    for (const error of unhandled) {
      // A cancellation fails all pending steps, and the flow has already decided what to do about it.
      if (!this.#wasCancelledInTime || !findCancellation(error)) throw unwrapFailure(error);
    }
    return result.value;
  }

  #warnOfUnfinished(): void {
    const timers = this.timers?.unfinished();
    const isCall = (step: StepPromise) => step[ROLE] === "detached" && step !== this.#response;
    const calls = this.inFlightCount > 0 ? Object.values(this.#inFlight).filter(isCall) : undefined;
    const waits = this.#waits && [...this.#waits.values()].filter(({ dependents }) => !dependents?.hasLost());
    if (!timers?.length && !waits?.length && !calls?.length) return;
    const names = new Set(timers);
    for (const { promise } of waits ?? []) names.add(`a ${promise[CONTEXT]}`);
    for (const promise of calls ?? []) names.add(`a call of \`${promise[CONTEXT]}\``);
    const list = [...names].slice(0, 10).join(", ") + (names.size > 10 ? " and more" : "");
    console.warn(`the run has ended without waiting for ${list}: await what must finish, and clear other timers`);
  }

  /** Whether nothing but timers, sleeps and waits could keep a flow going whose function has settled. */
  #isIdle(result: Result): boolean {
    if (this.shortCount > 0 || this.#awaitedCount > 0 || this.openScopes > 0 || this.#skip?.hasEffect) return false;
    // The host stores a response together with the output, but not with a failure.
    return !("error" in result && this.#response?.[RESOLVERS]);
  }

  /** Moves the clocks to the next timer or sleep, and returns a task that fires it. */
  #skipAhead(): Task | undefined {
    let next = this.timers?.peek(this.#lingersUntil - LINGER_MS);
    if (!next && !this.#waits?.size) return undefined;
    const now = this.now();
    for (const { promise, isSleep, deadline } of this.#waits?.values() ?? []) {
      const delay = Math.max(0, deadline - now);
      if (isSleep && delay < (next?.delay ?? Infinity)) next = { delay, fire: () => this.#endSleep(promise) };
    }
    if (!next || this.time + next.delay > this.#lingersUntil) return undefined;
    const skip = (this.#skip ??= { count: 0, held: new Map(), hasEffect: false, isCatchingUp: false });
    if (++skip.count > SKIPS_MAX) return undefined;
    this.skippedTo = now + next.delay;
    this.time += next.delay;
    return next.fire;
  }

  #endSleep(promise: StepPromise): void {
    this.#withdraw(promise);
    this.#settle(promise, SLEPT, 0);
  }

  /** Waits until the time has come that the flow has skipped to, and then starts the steps that were held back. */
  #catchUp(skip: Skip): true {
    this.timer = null;
    if (skip.isCatchingUp) return true;
    skip.isCatchingUp = skip.hasEffect = true;
    this.startAlarm(Math.max(0, this.skippedTo - this.host.now()), () => {
      this.#skip = undefined;
      for (const [promise, step] of skip.held) this.#begin(step, promise);
    });
    return true;
  }

  /** Withdraws a request when `signal` aborts. */
  #listenForAbort(promise: StepPromise, signal: AbortSignal): void {
    const abort = () => {
      if (!promise[RESOLVERS]) return;
      this.#withdraw(promise);
      this.#close(promise).reject(signal.reason);
    };
    signal.addEventListener("abort", abort);
    promise[UNLISTEN] = () => signal.removeEventListener("abort", abort);
  }

  /** Gives `task` a turn of its own. */
  #defer(task: Task): void {
    (this.#tasks ??= []).push(task);
  }

  /** Withdraws the waits that are not awaited, and restarts those that are awaited again. */
  #updateWaits(changed: Set<Wait>): void {
    this.#changed = undefined;
    for (const { promise, dependents, restart } of changed) {
      if (!promise[RESOLVERS]) dependents!.stopObserving();
      else if (!this.#waits!.has(promise) || !dependents!.isAwaited()) this.#withdraw(promise);
      else if (promise[HANDLE] === undefined) this.#begin(restart(), promise);
    }
  }

  #createPromise<T, C>(read: Reader<T, C>, context: C): StepPromise<T> {
    const resolvers = Promise.withResolvers<T>();
    const promise = resolvers.promise as StepPromise<T>;
    promise[RESOLVERS] = resolvers;
    promise[READER] = read;
    promise[CONTEXT] = context;
    if (this.isShielded) promise[SHIELDED] = true;
    return promise;
  }

  #begin(step: Step, promise: StepPromise): void {
    if (this.#skip) {
      this.#skip.held.set(promise, step);
      this.#skip.hasEffect ||= !this.#waits?.has(promise);
      return;
    }
    // The host applies its setting to all later steps, so it is told only of changes.
    if (promise[SHIELDED] !== this.#hostShield) this.host.shield(!!(this.#hostShield = promise[SHIELDED]));
    const handle = step.scope ? this.host.startIn(step, step.scope) : this.host.start(step);
    this.#inFlight[(promise[HANDLE] = handle)] = promise;
    this.inFlightCount++;
  }

  #withdraw(promise: StepPromise): void {
    const handle = promise[HANDLE];
    if (handle === undefined) return void this.#skip?.held.delete(promise);
    this.host.withdraw(handle);
    promise[HANDLE] = undefined;
    delete this.#inFlight[handle];
    this.inFlightCount--;
  }

  #settle(promise: StepPromise, outcome: Outcome, handle: number): void {
    const resolvers = this.#close(promise);
    this.isShielded = this.openScopes > 0 && promise[SHIELDED] === true;
    try {
      resolvers.resolve(promise[READER](outcome, handle, promise[CONTEXT]));
    } catch (error) {
      resolvers.reject(withoutStack(error));
    }
  }

  /** Forgets a step that has ended, and returns the functions that settle its promise. */
  #close(promise: StepPromise): PromiseWithResolvers<unknown> {
    const resolvers = promise[RESOLVERS]!;
    const role = promise[ROLE];
    promise[RESOLVERS] = undefined;
    if (!role) this.shortCount--;
    else if (role === "awaited") this.#awaitedCount--;
    else this.#waits?.delete(promise);
    if (promise[UNLISTEN]) {
      promise[UNLISTEN]();
      promise[UNLISTEN] = undefined;
    }
    return resolvers;
  }
}
