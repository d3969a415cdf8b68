// `ctx`, the argument of every flow (a function of the pack that handles an event). sdk/runtime/exports.js creates it.
//
// Some methods, such as `sleep` and `call`, start a *step*, which the host carries out and records. Others, such as
// `send` and `setState`, add to the *output*, which the host stores when the flow returns. State and timers belong to
// the event's *source*, the object that it is about.
//
// The host may run a flow again from the start, and then answers its steps from the record. A *successor* is the flow
// that takes over after `continueAs`. A *signal* is an event that starts no flow, but ends a wait.

import { ambient } from "./ambient.js";
import { type SourceRules, describeRules, takeBatch } from "./collect.js";
import type { Outcome, Step } from "./contract.js";
import { Destination, type DestinationOptions } from "./destination.js";
import { type Due, checkDue } from "./duration.js";
import { Failure } from "./failure.js";
import { type Content, Payload, toPayload } from "./http.js";
import type { Records } from "./records.js";
import { type Steps, responseOf, scopeOf } from "./steps.js";
import { type Key, decode, decodeJson, encodeJson, toKey, toText } from "./text.js";

/** The cause of a flow. `start` means that the API or another run has started it. */
export type Trigger = "webhook" | "timer" | "schedule" | "start";

/** The input of a flow. For a timer, the body is its payload and the other fields describe the originating event. */
export interface Event extends Payload {
  /** `evt_` followed by 32 hex digits. */
  readonly id: string;
  /** Tenant of the event. */
  readonly tenant: string;
  /** The route that received the event, or the name of its schedule or flow. */
  readonly route: string;
  /** The installed version of the pack (its *generation*) that accepted the event, starting at 1. */
  readonly routeVersion: number;
  /** Identifies the object that the event is about, if the route defines a source key. */
  readonly sourceKey: string | undefined;
  /** Webhooks with the same key are the same event. */
  readonly dedupKey: string;
  /** Time of admission, in milliseconds since the Unix epoch. */
  readonly receivedAt: number;
  /** Content type of the request; empty if it had none. */
  readonly contentType: string;
  /**
   * Attempt number, starting at 1. Requests must not depend on it. A retry must make the requests that the host has
   * recorded.
   */
  readonly attempt: number;
  readonly trigger: Trigger;
}

/** The body of a signal, its `content-type` and the headers that its route keeps. */
export type Signal = Payload;

/** The options of a wait. */
export interface WaitOptions {
  /** When to stop waiting and return `undefined`. Without it, the wait fails at the flow's maximum age. */
  timeout?: Due;
}

/** An unguessable URL that accepts one request. */
export interface Callback {
  readonly url: string;
  /** Waits for the request, which may have arrived already. */
  wait(): Promise<Signal>;
  wait(options: WaitOptions): Promise<Signal | undefined>;
}

/** The options of a child run. */
export interface ChildOptions {
  /** Orders the child with the other runs of this source, whose state it shares. */
  sourceKey?: Key;
  /** The name or ID of the tenant's connection that the child belongs to, instead of the run's own. */
  connection?: string | null;
}

/** The options of a child that is not awaited. */
export interface StartOptions extends ChildOptions, SourceRules {}

/** The answer to the request that caused a run. */
export interface RespondOptions extends Content {
  /** Defaults to 200. */
  status?: number;
}

/** The content and delivery options of a message. */
export interface MessageOptions extends Content {
  /** Messages with the same key are sent in order, if the destination is ordered. */
  orderingKey?: Key;
  /** Key that the receiver uses to detect duplicates. By default, the host derives one. */
  idempotencyKey?: Key;
  /** Defaults to immediately. A delay counts from the end of the flow. */
  due?: Due;
  /** The message is not sent at or after this time. */
  expireAt?: Date;
}

/** A message that a flow has sent. */
export type Message = Payload & Omit<MessageOptions, keyof Content> & { destination: string };

/** The effects of a flow. */
export interface Output {
  /** The flow's return value, as the API or a parent receives it. */
  result?: unknown;
  note?: string;
  /** Whether the event was ignored, with the note as the reason. */
  ignored: boolean;
  messages: Message[];
  /** Timers by name, with JSON payloads. `null` cancels a timer. */
  timers: Map<string, { due: Due; body: Uint8Array } | null>;
  /** The new state as JSON. `null` deletes the state, and `undefined` keeps it. */
  state?: Uint8Array | null;
  /** The flow that the run continues as, and its input as JSON. */
  successor?: { flow: string; input: Uint8Array };
}

/**
 * The result for one key of a *batch read*: the host fetches the keys that `prepare` has requested before the flow
 * runs, from the API that the *reader* in `pack.toml` names.
 *
 * @internal
 */
export interface Reading {
  reader: string;
  key: string;
  value: Uint8Array | null;
}

/** The inputs and effects of a flow. Messages, timers and state take effect together, when the flow returns. */
export class Context<State = unknown> {
  /** The event, or the newest of {@link events}. */
  readonly event: Event;
  /** The name of the timer that triggered this flow, if one did. Its payload is the event's body. */
  readonly timer: string | undefined;
  /** @internal */
  readonly output: Output = { ignored: false, messages: [], timers: new Map() };
  readonly #steps: Steps;
  #state: Uint8Array | null;
  readonly #readings: Reading[];
  #events: Event[] | undefined;

  /** @internal */
  constructor(event: Event, timer: string | undefined, state: Uint8Array | null, readings: Reading[], steps: Steps) {
    this.event = event;
    if (event.headers.at(-1)?.name === ":body") this.#events = takeBatch(event);
    this.timer = timer;
    this.#state = state;
    this.#readings = readings;
    this.#steps = steps;
  }

  /** All events that the run has collected, oldest first. Without `collect`, that is only {@link event}. */
  get events(): readonly Event[] {
    return (this.#events ??= [this.event]);
  }

  /** The ID of the connection that the run belongs to, such as `gmail.2`, or `null` for a run of the tenant. */
  get connection(): string | null {
    return this.#steps.host.connection();
  }

  /** Returns a client for one of the `destinations` in `pack.toml`. */
  destination(name: string, options?: DestinationOptions): Destination {
    const scope = options === undefined ? undefined : scopeOf(options?.connection);
    return new Destination(typeof name === "string" ? name : String(name), this.#steps, scope);
  }

  /**
   * The pack's key-value store for the run's connection, or else its tenant. The build includes its class only if the
   * pack mentions it.
   */
  get records(): Records {
    return new ambient.Records(this.#steps);
  }

  /** The tenant's own records, through which the runs of all its connections can share data. */
  get tenantRecords(): Records {
    return new ambient.Records(this.#steps, { tag: "tenant" });
  }

  /** Waits for a number of milliseconds or until a time. The run survives restarts, and holds no memory for long. */
  sleep(due: Due): Promise<void> {
    // For `wait`, `undefined` would mean no deadline.
    checkDue(due);
    return this.#steps.wait(due, (due) => ({ tag: "sleep", val: due! }), readNothing, "sleep");
  }

  /** Waits for a signal with this name and key, and consumes it. One that arrived in the last seven days counts too. */
  waitFor(name: string, key: Key): Promise<Signal>;
  waitFor(name: string, key: Key, options: WaitOptions): Promise<Signal | undefined>;
  waitFor(name: string, key: Key, { timeout }: WaitOptions = {}): Promise<Signal | undefined> {
    const address = { name: toText(name), key: toKey(key) };
    const read = timeout === undefined ? readSignal : readSignalOrTimeout;
    return this.#steps.wait(timeout, (due) => ({ tag: "wait", val: [address, due] }), read, `wait for \`${name}\``);
  }

  /** Sends a signal with a JSON body to a run of this pack and tenant that waits for it, now or later. */
  signal(name: string, key: Key, body?: unknown): Promise<void> {
    const address = { name: toText(name), key: toKey(key) };
    const json = encodeJson(body, "signal");
    return this.#steps.start({ tag: "signal", val: [address, json] }, readNothing, `signal \`${name}\``);
  }

  /** Creates a URL to hand to an API that reports back. Requires the host's `intake.public_url`. */
  async callback(): Promise<Callback> {
    const url = await this.#steps.start({ tag: "create-callback" }, readText, "callback URL");
    const wait = ({ timeout }: WaitOptions = {}) => {
      const read = timeout === undefined ? readSignal : readSignalOrTimeout;
      return this.#steps.wait(timeout, (due) => ({ tag: "wait-callback", val: [url, due] }), read, "wait for callback");
    };
    return { url, wait } as Callback;
  }

  /** Starts one of the pack's `flows` with a JSON input, and returns the ID of its run without waiting for it. */
  start(flow: string, input?: unknown, options?: StartOptions): Promise<string> {
    return this.#steps.start(toChild("start", flow, input, options), readRunId, flow);
  }

  /** Starts one of the pack's `flows` with a JSON input, and waits for its result. `T` is not checked. */
  call<T = unknown>(flow: string, input?: unknown, options?: ChildOptions): Promise<T> {
    return this.#steps.startDetached(toChild("call", flow, input, options), readResult<T>, flow);
  }

  /**
   * Answers the request that caused the run, if its route waits for that. The flow can go on, but responds only once.
   *
   * Awaiting is optional. A flow that returns without doing so stores its response and its output in one commit.
   */
  respond(options: RespondOptions = {}): Promise<void> {
    const { status = 200 } = options;
    if (!Number.isInteger(status) || status < 200 || status > 599) {
      throw Failure.reject("the status of a response must be an integer from 200 to 599");
    }
    const { headers, body } = toPayload(options);
    return this.#steps.startDetached({ tag: "respond", val: { status, headers, body } }, readNothing, "response");
  }

  /**
   * Continues the run in a new execution of one of the pack's `flows`, which starts without recorded steps. Return the
   * result of this call. The run keeps its ID, its source and its place in the queue of that source's runs. Its result
   * is that of the last execution.
   */
  continueAs(flow: string, input?: unknown): undefined {
    this.#changeOutput("continueAs").successor = { flow: toText(flow), input: encodeJson(input, "input") };
  }

  /** Whether the flow has learned that its run is cancelled. Use it in `finally`, and `isCancelled` in `catch`. */
  get cancelled(): boolean {
    return this.#steps.isCancelled;
  }

  /**
   * Runs `scope`, whose steps and timers are carried out even if the run has been cancelled, and returns its result.
   *
   * The scope covers the functions that it calls, and the callbacks that it passes to promises and timers.
   */
  compensate<T>(scope: () => T | PromiseLike<T>): Promise<T> {
    return this.#steps.compensate(scope);
  }

  /** Posts a message to a destination's URL after the flow has finished. */
  send(destination: string, options: MessageOptions): void {
    const { due, expireAt } = options;
    const orderingKey = options.orderingKey == null ? undefined : toKey(options.orderingKey);
    const idempotencyKey = options.idempotencyKey == null ? undefined : toKey(options.idempotencyKey);
    checkDue(due ?? 0);
    checkDue(expireAt ?? 0);
    const delivery = { destination, orderingKey, idempotencyKey, due, expireAt };
    this.#changeOutput("send").messages.push(Object.assign(toPayload(options), delivery));
  }

  /** Returns a copy of the state of the event's source, including this flow's changes. */
  state(): State | undefined {
    return this.#state ? decodeJson(this.#state, "state") : undefined;
  }

  /** Replaces the state of the event's source. Requires `[state]` in `pack.toml`, and throws beyond its `max_kib`. */
  setState(state: State): void {
    const limit = this.#stateLimit();
    const json = encodeJson(state, "state");
    if (json.length > limit) {
      const remedy = "keep an entry for each object in `ctx.records`, or raise `state.max_kib`";
      throw Failure.reject(`the state has ${json.length} bytes, which exceeds ${limit}: ${remedy}`);
    }
    this.#changeOutput("setState").state = this.#state = json;
  }

  /** Deletes the state of the event's source. */
  deleteState(): void {
    this.#stateLimit();
    this.#changeOutput("deleteState").state = this.#state = null;
  }

  /**
   * Adds a tag by which this run can be found and erased, such as `order:9007`. Successors and replays inherit it.
   *
   * A flow may add 16 tags, each of 1 to 128 bytes without control characters. Any other fails the run.
   */
  tag(tag: string): void {
    this.#steps.host.tag(toKey(tag));
  }

  /**
   * Replaces the run's progress, which the application can read, such as `{ done: 3, total: 60 }`.
   *
   * It is stored when the flow next waits, returns or fails, and a successor begins with it. A value whose JSON exceeds
   * 1,024 bytes fails the run.
   */
  progress(value: unknown): void {
    this.#steps.host.progress(encodeJson(value, "progress"));
  }

  /**
   * Adds a value to the run's feed, which applications and browsers follow.
   *
   * It is stored when the flow next waits, returns or fails. A retry or a replay that emits the same again adds nothing.
   * A `name` other than 1 to 63 of `a-z`, `0-9`, `-` and `_` fails the run, as does JSON of more than 16 KiB.
   */
  emit(name: string, value: unknown = null): void {
    this.#steps.host.emit(toKey(name), encodeJson(value, "value"));
  }

  /** Runs a flow for this source after a delay or at a time, replacing its pending timer of the same name. */
  setTimer(name: string, due: Due, payload?: unknown): void {
    checkDue(due);
    this.#changeOutput("setTimer").timers.set(toKey(name), { due, body: encodeJson(payload, "payload") });
  }

  /** Cancels a timer of this source, if it is pending. */
  cancelTimer(name: string): void {
    this.#changeOutput("cancelTimer").timers.set(toKey(name), null);
  }

  /** Returns what a reader has found for a key that `prepare` requested, or `undefined` if there was nothing. */
  reading<T = unknown>(reader: string, key: Key): T | undefined {
    const text = toKey(key);
    const value = this.#readings.find((reading) => reading.reader === reader && reading.key === text)?.value;
    return value ? decodeJson(value, "reading") : undefined;
  }

  /** Sets a short note for operators. */
  note(note: string): void {
    this.#steps.touchOutput();
    this.output.note = note;
  }

  /** Marks the event as being of no interest. The flow must not also send messages or change timers or state. */
  ignore(reason: string): void {
    this.note(reason);
    this.output.ignored = true;
  }

  /**
   * Returns the flow's return value as JSON. An ignored event has no result.
   *
   * @internal
   */
  encodeResult(value: unknown): Uint8Array | null {
    if (value === undefined || this.output.ignored) return null;
    try {
      return encodeJson(value, "result");
    } catch (error) {
      if (!(error instanceof TypeError)) throw error;
      throw Failure.reject("the flow's return value is its result and must be JSON: remove its cycles");
    }
  }

  /**
   * Returns the output for a change, which a cancelled run may make only within `compensate`.
   *
   * `touchOutput` matters after the flow has returned. steps.ts then fires the remaining timers early, and waits for
   * their real time only if they have an effect, such as this one.
   */
  #changeOutput(method: string): Output {
    this.#steps.refuseIfCancelled(method);
    this.#steps.touchOutput();
    return this.output;
  }

  #stateLimit(): number {
    const limit = this.#steps.host.stateLimit();
    if (limit === null) throw Failure.reject("the pack keeps no state: add `[state]` to pack.toml");
    return limit;
  }
}

function toChild(tag: "start" | "call", flow: string, input: unknown, options: StartOptions | undefined): Step {
  const sourceKey = options?.sourceKey === undefined ? null : toKey(options.sourceKey);
  const rules = options && describeRules(options);
  const name = rules ? `${toText(flow)} ${JSON.stringify(rules)}` : toText(flow);
  const val = { flow: name, input: encodeJson(input, "input"), sourceKey };
  return { tag, val, scope: scopeOf(options?.connection) };
}

function readNothing(outcome: Outcome, handle: number, label: string): void {
  responseOf(outcome, handle, label);
}

function readText(outcome: Outcome, handle: number, label: string): string {
  return decode(responseOf(outcome, handle, label).body);
}

function readSignal(outcome: Outcome, handle: number, label: string): Signal {
  const { headers, body } = responseOf(outcome, handle, label);
  return new Payload(headers, body);
}

function readSignalOrTimeout(outcome: Outcome, handle: number, label: string): Signal | undefined {
  return outcome.tag === "error" && outcome.val.kind === "timed-out" ? undefined : readSignal(outcome, handle, label);
}

function readRunId(outcome: Outcome, handle: number, flow: string): string {
  return readText(outcome, handle, `start of \`${flow}\``);
}

function readResult<T>(outcome: Outcome, handle: number, flow: string): T {
  const { body } = responseOf(outcome, handle, `call of \`${flow}\``);
  return body.length > 0 ? decodeJson(body, "result") : (undefined as T);
}
