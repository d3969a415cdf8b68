// Connects a flow's promises to the contract's `steps` interface, and decides when the flow has ended.

import { type Due, type HostDue, checkDue, toHostDue } from "./duration.js";
import { Failure, StepError, type StepErrorKind, findCancellation, unwrapFailure } from "./failure.js";
import type { HttpRequest, HttpResponse } from "./http.js";
import { Watched } from "./race.js";

/** @internal */
export interface HostResponse extends Pick<HttpResponse, "status" | "headers" | "body"> {
  blob?: { id: string; size: bigint | number } | null;
  redirectedTo?: string | null;
}

/** @internal */
export interface Attachment {
  position: bigint;
  blob: string;
  offset: bigint;
  length: bigint;
}

/** @internal */
export interface HostOptions {
  reportUncertain: boolean;
  timeout: bigint | null;
  manualRedirect: boolean;
  store: boolean;
  attachments: Attachment[];
}

/** @internal */
export interface HostRequest {
  destination: string | null;
  request: Pick<HttpRequest, "method" | "path" | "headers" | "body">;
  options: HostOptions | null;
}

/** @internal */
export interface Address {
  name: string;
  key: string;
}

/** @internal */
export interface Child {
  flow: string;
  input: Uint8Array;
  sourceKey: string | null;
}

/** @internal */
export type Step =
  | { tag: "request"; val: HostRequest }
  | { tag: "sleep"; val: HostDue }
  | { tag: "wait"; val: [Address, HostDue | null] }
  | { tag: "create-callback" }
  | { tag: "wait-callback"; val: [string, HostDue | null] }
  | { tag: "start" | "call"; val: Child }
  | { tag: "signal"; val: [Address, Uint8Array] }
  | { tag: "respond"; val: HostResponse };

/** @internal */
export type Outcome =
  | { tag: "response"; val: HostResponse }
  | { tag: "error"; val: { kind: Exclude<StepErrorKind, number>; message: string } };

/** @internal */
export interface Completion {
  handle: number;
  outcome: Outcome;
}

/**
 * The contract's `steps` interface, without `next`, which whoever drives the flow calls.
 *
 * @internal
 */
export interface StepHost {
  start(step: Step): number;
  withdraw(handle: number): void;
  now(): number;
}

/**
 * The timers of a flow. A pack has their code only if it sets one.
 *
 * @internal
 */
export interface TimerQueue {
  /** The flow starts. */
  begin(): void;
  /** Returns the callback of a timer that is due. If there is none, it may start or withdraw a sleep. */
  poll(): (() => void) | undefined;
  onCompletion(): void;
  /** The pending timers may have lost a race. */
  dismiss(): void;
  /** Whether a flow that has returned should wait for a timer. */
  keepsAlive(): boolean;
  /** The flow has succeeded. */
  end(): void;
}

/**
 * Converts a step's outcome to the value of its promise, or throws. `context` is an argument so that steps can share
 * one function, because closures are expensive in a pack.
 */
type Reader<T, C> = (outcome: Outcome, handle: number, context: C) => T;

const HANDLE = Symbol("handle");
const REQUEST = Symbol("request");
const READER = Symbol("reader");
const CONTEXT = Symbol("context");
const RESOLVERS = Symbol("resolvers");

/** The promise of a step. It is also the step's record, which saves an object. */
type StepPromise<T = unknown> = Promise<T> & {
  /** Set if the step was required when it started, until it loses a race. */
  [HANDLE]?: number;
  /** The handle, if the step is a request. */
  [REQUEST]?: number;
  [READER]: Reader<T, any>;
  [CONTEXT]: unknown;
  /** Until the promise has settled. They refer to it, and only a garbage collection could free such a cycle. */
  [RESOLVERS]?: PromiseWithResolvers<any>;
};

function takeResolvers(promise: StepPromise): PromiseWithResolvers<unknown> {
  const resolvers = promise[RESOLVERS]!;
  promise[RESOLVERS] = undefined;
  return resolvers;
}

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

/** A wait, which has a step only while the flow wants its result. */
interface Wait {
  promise: StepPromise;
  handle: number | undefined;
  restart(): Step;
}

/**
 * The steps of one flow.
 *
 * A flow ends when its promise has settled and no *required* step is in flight. Sleeps, waits and calls are not
 * required, and neither is a response, which the host stores with the output. Other steps are, unless they lose a race.
 *
 * @internal
 */
export class Steps {
  readonly #host: StepHost;
  /** By handle. A `Map` would take linear time, because the engine of packs hashes small integers badly. */
  readonly #inFlight: Record<number, StepPromise> = {};
  inFlightCount = 0;
  /** The number of requests in flight. */
  requestCount = 0;
  /** When those began that timers may overtake, oldest first. It lacks pauses, and requests older than all timers. */
  #requestTimes?: Map<StepPromise, number>;
  /** The number of required steps in flight. */
  #required = 0;
  #latestRequired = -1;
  /** No step up to this one is required any more. */
  #latestDismissed = -1;
  /** The waits that have gained or lost their listeners since the flow last waited, and whether they are wanted now. */
  #changed?: Map<Wait, boolean>;
  /** The handle of the response, while it is in flight. */
  #response?: number;
  #result?: { value: unknown } | { error: unknown };
  /** The number of steps that have ended with `cancelled`. */
  cancellations = 0;
  /** Whether one did before the flow's promise had settled. */
  #wasCancelledInTime = false;
  /** An error that the flow has yet to receive, and the steps that will bring it instead of being started. */
  #interruption?: { handle: number; outcome: Outcome & { tag: "error" }; refused: StepPromise[] };
  /** Whether the flow's function has been called. */
  hasStarted = false;
  timers?: TimerQueue;
  /** If `mustWait` has set this, the caller must call it instead of waiting for a completion. */
  task?: () => void;

  constructor(host: StepHost) {
    this.#host = host;
  }

  now(): number {
    return this.#host.now();
  }

  /** Starts a request, or a pause in reading its response. Timers wait for both. */
  request<T, C>(step: Step, read: Reader<T, C>, context: C): Promise<T> {
    const promise = this.#createPromise(read, context);
    if (this.#interruption) return this.#refuse(promise);
    this.#latestRequired = promise[HANDLE] = promise[REQUEST] = this.#begin(step, promise);
    this.#required++;
    this.requestCount++;
    if (this.timers && step.tag === "request") (this.#requestTimes ??= new Map()).set(promise, this.now());
    return promise;
  }

  /** Whether a request that began before `time` is in flight. A pause continues a request of any age. */
  hasRequestBefore(time: number): boolean {
    if (this.requestCount === 0) return false;
    return this.#requestTimes?.size !== this.requestCount || this.#requestTimes.values().next().value! < time;
  }

  /** Rejects the promise of a request. The host goes on with the step, but the flow disregards it. */
  abandon(request: Promise<unknown>, reason: unknown): void {
    const promise = request as StepPromise;
    const handle = promise[REQUEST];
    if (handle === undefined || !(handle in this.#inFlight)) return;
    this.#end(handle);
    this.#release(promise);
    this.#endRequest(promise);
    takeResolvers(promise).reject(withoutStack(reason));
  }

  /** Starts the sleep that timers wait for, and returns its handle. */
  startAlarm<C>(delayMs: number, read: Reader<void, C>, context: C): number {
    return this.#begin({ tag: "sleep", val: toHostDue(delayMs) }, this.#createPromise(read, context));
  }

  withdraw(handle: number): void {
    this.#host.withdraw(handle);
    this.#end(handle);
  }

  /** Makes the flow's next steps end like an alarm, as the host does until a flow has received its cancellation. */
  interrupt(handle: number, outcome: Outcome & { tag: "error" }): void {
    this.#interruption = { handle, outcome, refused: [] };
  }

  /** Whether the flow has returned or thrown. */
  get hasSettled(): boolean {
    return this.#result !== undefined;
  }

  get isInterrupted(): boolean {
    return this.#interruption !== undefined;
  }

  throwIfInterrupted(): void {
    if (!this.#interruption) return;
    const { handle, outcome } = this.#interruption;
    throw new StepError(outcome.val.kind, `step ${handle} (timer) failed: ${outcome.val.message}`);
  }

  /** Starts another step that is never withdrawn. */
  start<T, C>(step: Step, read: Reader<T, C>, context: C): Promise<T> {
    const promise = this.#createPromise(read, context);
    if (this.#interruption) return this.#refuse(promise);
    const handle = this.#begin(step, promise);
    if (step.tag === "respond") {
      this.#response = handle;
    } else if (step.tag !== "call") {
      this.#latestRequired = promise[HANDLE] = handle;
      this.#required++;
    }
    return promise;
  }

  /**
   * Starts a sleep or wait. A wait is withdrawn while nothing listens to it after a race, and keeps its deadline.
   *
   * A sleep goes on. The flow's clock lags behind the time at which a step is stored, so starting it again with what
   * seems to remain could end it early.
   */
  wait<T, C>(due: Due | undefined, toStep: (due: HostDue | null) => Step, read: Reader<T, C>, context: C): Promise<T> {
    if (due !== undefined) checkDue(due);
    const deadline = due === undefined ? null : toHostDue(due instanceof Date ? due : new Date(Date.now() + +due));
    const promise = this.#createPromise(read, context);
    if (this.#interruption) return this.#refuse(promise);
    const step = toStep(due === undefined ? null : toHostDue(due));
    const handle = this.#begin(step, promise);
    if (step.tag === "sleep") return promise;
    const wait = { promise, handle, restart: () => toStep(deadline) };
    return new Watched(promise, (isWanted) => (this.#changed ??= new Map()).set(wait, isWanted));
  }

  /**
   * Lets the flow end without the losers of a race. Nothing tells which steps are behind a promise that is not a step's
   * own, such as that of an `async` function, so it stands for all that are in flight.
   */
  dismiss(losers: Iterable<Promise<unknown>>): void {
    for (const loser of losers) {
      if (READER in loser) {
        this.#release(loser as StepPromise);
      } else {
        this.#latestDismissed = this.#latestRequired;
        this.#required = 0;
        this.timers?.dismiss();
      }
    }
  }

  /** Calls the flow's function and observes its result. */
  follow<C>(flow: (ctx: C) => unknown, ctx: C): void {
    this.hasStarted = true;
    this.timers?.begin();
    try {
      Promise.resolve(flow(ctx)).then(this.#succeed, this.#fail);
    } catch (error) {
      this.#fail(error);
    }
  }

  readonly #succeed = (value: unknown) => void (this.#result = { value });
  readonly #fail = (error: unknown) => void (this.#result = { error: unwrapFailure(error) });

  /**
   * Returns `true` if the flow needs another completion or has a {@link task}, and `false` if it has ended.
   *
   * All promise callbacks must have run before each call.
   */
  mustWait(): boolean {
    if (this.#result && !this.#outlives(this.#result)) return false;
    if (this.#changed) this.#updateWaits(this.#changed);
    if (this.timers) this.task = this.#interruption?.refused.length ? this.#failRefused : this.timers.poll();
    if (this.inFlightCount === 0 && !this.task) {
      this.throwIfInterrupted();
      throw Failure.reject("the flow awaits something other than a step; use `ctx.sleep` or `ctx.waitFor` to wait");
    }
    return true;
  }

  /** Settles the promise of a step. */
  complete({ handle, outcome }: Completion): void {
    const promise = this.#inFlight[handle];
    this.timers?.onCompletion();
    // The request was abandoned.
    if (!promise) return;
    this.#end(handle);
    this.#release(promise);
    if (promise[REQUEST] !== undefined) this.#endRequest(promise);
    else if (handle === this.#response) this.#response = undefined;
    if (outcome.tag === "error" && outcome.val.kind === "cancelled") {
      this.cancellations++;
      this.#wasCancelledInTime ||= !this.#result;
    }
    this.#settle(promise, outcome, handle);
  }

  /** Returns the value of a flow that has ended, or throws its error or the first of its `unhandled` rejections. */
  finish(unhandled: Iterable<unknown>): unknown {
    const result = this.#result!;
    this.throwIfInterrupted();
    if ("error" in result) throw result.error;
    for (const error of unhandled) {
      // A cancellation fails all pending steps, and the flow has already decided what to do about it.
      if (!this.#wasCancelledInTime || !findCancellation(error)) throw unwrapFailure(error);
    }
    this.timers?.end();
    return result.value;
  }

  /** Returns `true` if steps keep the flow going although its promise has settled. */
  #outlives(result: { value: unknown } | { error: unknown }): boolean {
    if (!("error" in result)) return this.#hasWork();
    const kind = result.error instanceof Failure && result.error.kind;
    // The host drops the steps that a failing flow has not waited for. Other branches may still be compensating.
    return (kind !== "retry-step" && this.#response !== undefined) || (kind === "cancelled" && this.#hasWork());
  }

  #hasWork(): boolean {
    return this.#required > 0 || (this.timers?.keepsAlive() ?? false);
  }

  #settle(promise: StepPromise, outcome: Outcome, handle: number): void {
    const { resolve, reject } = takeResolvers(promise);
    try {
      resolve(promise[READER](outcome, handle, promise[CONTEXT]));
    } catch (error) {
      reject(withoutStack(error));
    }
  }

  #refuse<T>(promise: StepPromise<T>): Promise<T> {
    this.#interruption!.refused.push(promise);
    return promise;
  }

  readonly #failRefused = () => {
    const { handle, outcome, refused } = this.#interruption!;
    this.#interruption = undefined;
    for (const promise of refused) this.#settle(promise, outcome, handle);
  };

  #updateWaits(changed: Map<Wait, boolean>): void {
    this.#changed = undefined;
    for (const [wait, isWanted] of changed) {
      if (wait.handle === undefined) {
        if (isWanted) wait.handle = this.#begin(wait.restart(), wait.promise);
      } else if (!isWanted && wait.handle in this.#inFlight) {
        this.withdraw(wait.handle);
        wait.handle = undefined;
      }
    }
  }

  #createPromise<T, C>(read: Reader<T, C>, context: C): StepPromise<T> {
    const resolvers = Promise.withResolvers<T>();
    const promise = resolvers.promise as StepPromise<T>;
    promise[RESOLVERS] = resolvers;
    promise[READER] = read;
    promise[CONTEXT] = context;
    return promise;
  }

  #begin(step: Step, promise: StepPromise): number {
    const handle = this.#host.start(step);
    this.#inFlight[handle] = promise;
    this.inFlightCount++;
    return handle;
  }

  #end(handle: number): void {
    delete this.#inFlight[handle];
    this.inFlightCount--;
  }

  #endRequest(promise: StepPromise): void {
    this.requestCount--;
    this.#requestTimes?.delete(promise);
  }

  /** Stops requiring a step. */
  #release(promise: StepPromise): void {
    if ((promise[HANDLE] ?? -1) <= this.#latestDismissed) return;
    promise[HANDLE] = undefined;
    this.#required--;
  }
}
