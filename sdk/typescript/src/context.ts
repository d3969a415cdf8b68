import { type Content, type Payload, decodeJson, encodeJson, toPayload } from "./http.js";
import { Destination, type Steps } from "./step.js";

/** The cause of a flow. */
export type Trigger = "webhook" | "timer" | "schedule";

/** The input of a flow. For a timer, the body is its payload and the other fields describe the originating event. */
export interface Event extends Payload {
  /** `evt_` followed by 32 hex digits. */
  readonly id: string;
  /** Tenant of the event. */
  readonly tenant: string;
  /** The route that received the event, or the schedule that created it. */
  readonly route: string;
  /** Pack generation that admitted the event, starting at 1. */
  readonly routeVersion: number;
  /** Identifies the object that the event is about, if the route defines a source key. */
  readonly sourceKey: string | undefined;
  /** Webhooks with the same key are the same event. */
  readonly dedupKey: string;
  /** Time of admission, in milliseconds since the Unix epoch. */
  readonly receivedAt: number;
  /** Content type of the request; empty if it had none. */
  readonly contentType: string;
  /** Attempt number, starting at 1. Requests must not depend on it. */
  readonly attempt: number;
  readonly trigger: Trigger;
}

/** A time, or a delay in milliseconds from the end of the flow. */
export type Due = Date | number;

/** The content and delivery options of a message. */
export interface MessageOptions extends Content {
  /** Messages with the same key are sent in order, if the destination is ordered. */
  orderingKey?: string;
  /** Key that the receiver uses to detect duplicates. Defaults to the message ID. */
  idempotencyKey?: string;
  /** Defaults to immediately. */
  due?: Due;
  /** The message is not sent at or after this time. */
  expireAt?: Date;
}

/** A message that a flow has sent. */
export type Message = Payload & Omit<MessageOptions, keyof Content> & { destination: string };

/** The effects of a flow. */
export interface Output {
  note?: string;
  /** Whether the event was ignored, with the note as the reason. */
  ignored: boolean;
  messages: Message[];
  /** Timers by name, with JSON payloads. `null` cancels a timer. */
  timers: Map<string, { due: Due; body: Uint8Array } | null>;
  /** The new state as JSON. `null` deletes the state, and `undefined` keeps it. */
  state?: Uint8Array | null;
}

/** @internal */
export interface Reading {
  reader: string;
  key: string;
  value: Uint8Array | null;
}

/** The inputs and effects of a flow. Messages, timers and state take effect together, when the flow returns. */
export class Context<State = unknown> {
  readonly event: Event;
  /** The name of the timer that triggered this flow, if one did. Its payload is the event's body. */
  readonly timer: string | undefined;
  /** @internal */
  readonly output: Output = { ignored: false, messages: [], timers: new Map() };
  readonly #steps: Steps;
  #state: Uint8Array | null;
  readonly #readings: Reading[];

  /** @internal */
  constructor(event: Event, timer: string | undefined, state: Uint8Array | null, readings: Reading[], steps: Steps) {
    this.event = event;
    this.timer = timer;
    this.#state = state;
    this.#readings = readings;
    this.#steps = steps;
  }

  /** Returns a client for one of the `destinations` in `pack.toml`. */
  destination(name: string): Destination {
    return new Destination(String(name), this.#steps);
  }

  /** Posts a message to a destination's URL after the flow has finished. */
  send(destination: string, options: MessageOptions): void {
    const { orderingKey, idempotencyKey, due, expireAt } = options;
    checkTime(due ?? 0);
    checkTime(expireAt ?? 0);
    const delivery = { destination, orderingKey, idempotencyKey, due, expireAt };
    this.output.messages.push(Object.assign(toPayload(options), delivery));
  }

  /** Returns a copy of the state of the event's source, including this flow's changes. */
  state(): State | undefined {
    return this.#state ? decodeJson(this.#state, "state") : undefined;
  }

  /** Replaces the state of the event's source. Requires `[state]` in `pack.toml`. */
  setState(state: State): void {
    this.output.state = this.#state = encodeJson(state);
  }

  /** Deletes the state of the event's source. */
  deleteState(): void {
    this.output.state = this.#state = null;
  }

  /** Runs a flow for this source after a delay or at a time, replacing its pending timer of the same name. */
  setTimer(name: string, due: Due, payload?: unknown): void {
    checkTime(due);
    this.output.timers.set(name, { due, body: encodeJson(payload) });
  }

  /** Cancels a timer of this source, if it is pending. */
  cancelTimer(name: string): void {
    this.output.timers.set(name, null);
  }

  /** Returns a record that `prepare` requested, or `undefined` if it was not found. */
  record<T = unknown>(reader: string, key: string): T | undefined {
    const value = this.#readings.find((reading) => reading.reader === reader && reading.key === key)?.value;
    return value ? decodeJson(value, "record") : undefined;
  }

  /** Sets a short note for operators. */
  note(note: string): void {
    this.output.note = note;
  }

  /** Marks the event as being of no interest. The flow must not also send messages or change timers or state. */
  ignore(reason: string): void {
    this.note(reason);
    this.output.ignored = true;
  }
}

function checkTime(time: Due): void {
  if (!Number.isSafeInteger(Math.round(Number(time)))) throw new RangeError("expected a valid Date or milliseconds");
}
