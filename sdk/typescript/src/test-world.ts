// What the runs of a test host share: the clock, the sources, the signals, the records and the mock destinations.

import type { Connector } from "./connector.js";
import type { Address, HostRequest, Outcome } from "./contract.js";
import { days } from "./duration.js";
import { type DeliveryOptions, Payload } from "./http.js";
import { type Part, readParts } from "./parts.js";
import type { HttpRequest } from "./payload.js";
import { runner } from "./test-execution.js";
import { RecordStore } from "./test-records.js";

/** A request that a flow has made. `to` is the destination, the reader or the origin of a `fetch`. */
export type TestRequest = HttpRequest & Pick<DeliveryOptions, "allow" | "attempts" | "retryTime"> & { to: string };

/** @internal */
export const START = 1_700_000_000_000;
const SIGNAL_LIFETIME_MS = days(7);
/** The default of `limits.response_kib`. */
const RESPONSE_BYTES_MAX = 1024 * 1024;

/** @internal */
export const callbackAddress = (url: string): Address => ({ name: "callback", key: url });

/** @internal */
export interface Scheduled {
  at: number;
  action(): void | Promise<void>;
  isCancelled: boolean;
}

/** @internal */
export class Source<Run> {
  state: Uint8Array | null = null;
  readonly timers = new Map<string, Scheduled>();
  /** The runs that have not ended, if the source has a key. Only the first one executes. */
  readonly lane: Run[] = [];
}

/** @internal */
export interface StoredSignal extends Address {
  payload: Payload;
  /** Its place among everything that has happened. */
  ordinal: number;
  expiresAt: number;
  isConsumed: boolean;
}

/**
 * The signals of one address, and the waits for them. Both are served in order.
 *
 * @internal
 */
export class Mailbox {
  readonly signals: StoredSignal[] = [];
  readonly waits = new Set<(signal: StoredSignal) => void>();

  available(now: number): StoredSignal[] {
    return this.signals.filter((signal) => !signal.isConsumed && signal.expiresAt > now);
  }

  match(now: number): void {
    for (const signal of this.available(now)) {
      const [receive] = this.waits;
      if (!receive) return;
      this.waits.delete(receive);
      signal.isConsumed = true;
      receive(signal);
    }
  }
}

/** @internal */
export interface Answer {
  outcome: Outcome;
  heldMs: number;
  delayMs: number;
}

/** @internal */
export class World<Run> {
  now = START;
  /** Counts the signals and the ends of steps. */
  ordinal = 0;
  /** The default of `state.max_kib`. */
  stateLimit: number | null = 64 * 1024;
  readonly records = new RecordStore();
  readonly runs: Run[] = [];
  readonly requests: TestRequest[] = [];
  readonly responses: (Answer & { to: string })[] = [];
  /** The callback URLs that have not been used. */
  readonly callbacks = new Set<string>();
  /** Ordered by time, and then by the order of scheduling. */
  readonly #agenda: Scheduled[] = [];
  readonly #sources = new Map<string | undefined, Source<Run>>();
  readonly #mailboxes = new Map<string, Mailbox>();
  readonly #blobs = new Map<string, Uint8Array>();

  constructor(
    readonly connector: Connector<any>,
    readonly settings: Record<string, string>,
  ) {}

  schedule(time: number, action: Scheduled["action"]): Scheduled {
    const scheduled = { at: Math.max(time, this.now), action, isCancelled: false };
    this.#agenda.splice(this.#agenda.findLastIndex(({ at }) => at <= scheduled.at) + 1, 0, scheduled);
    return scheduled;
  }

  /** Advances to the next action and runs it. Returns `false` if none is due by `end`. */
  runNext(end: number): Promise<boolean> {
    return runner.whenIdle(() => this.#runNext(end));
  }

  async #runNext(end: number): Promise<boolean> {
    while (this.#agenda[0]?.isCancelled) this.#agenda.shift();
    if (this.#agenda.length === 0 || this.#agenda[0].at > end) return false;
    const { at, action } = this.#agenda.shift()!;
    this.now = Math.max(this.now, at);
    await action();
    return true;
  }

  source(key: string | undefined): Source<Run> {
    if (!this.#sources.has(key)) this.#sources.set(key, new Source());
    return this.#sources.get(key)!;
  }

  mailbox({ name, key }: Address): Mailbox {
    const id = `${name}/${key}`;
    if (!this.#mailboxes.has(id)) this.#mailboxes.set(id, new Mailbox());
    return this.#mailboxes.get(id)!;
  }

  signal(address: Address, payload: Payload): void {
    const mailbox = this.mailbox(address);
    const expiresAt = this.now + SIGNAL_LIFETIME_MS;
    mailbox.signals.push({ ...address, payload, ordinal: ++this.ordinal, expiresAt, isConsumed: false });
    mailbox.match(this.now);
  }

  availableSignals(): (Payload & Address)[] {
    return [...this.#mailboxes.values()]
      .flatMap((mailbox) => mailbox.available(this.now))
      .map(({ name, key, payload }) => Object.assign(new Payload(payload.headers, payload.body), { name, key }));
  }

  readonly readBlob = (id: string, offset: number, length: number): Uint8Array => {
    const blob = this.#blobs.get(id);
    if (!blob) throw new Error(`there is no blob ${id}`);
    return blob.slice(offset, offset + length);
  };

  /** Records that a request has reached its destination. */
  receive(step: HostRequest): void {
    const { method, headers } = step.request;
    const { allow, attempts, retryTime } = step.options ?? {};
    const retries = { allow, attempts: attempts ?? undefined, retryTime: retryTime ? Number(retryTime) : undefined };
    this.requests.push(Object.assign(new Payload(headers, this.#bodyOf(step)), { method }, targetOf(step), retries));
  }

  /** Takes the answer that is queued for a request. */
  answer(step: HostRequest): Answer | undefined {
    const { to, path } = targetOf(step);
    const matches = (queued: { to: string }) => (step.destination ? queued.to === to : isBelow(to + path, queued.to));
    const position = this.responses.findIndex(matches);
    if (position < 0) return undefined;

    const [answer] = this.responses.splice(position, 1);
    const { outcome } = answer;
    if (outcome.tag === "error") return answer;
    const { status, body } = outcome.val;
    if (body.length <= RESPONSE_BYTES_MAX && !(step.options?.store && status < 300)) return answer;
    const blob = { id: `blob_${this.#blobs.size.toString(16).padStart(32, "0")}`, size: body.length };
    this.#blobs.set(blob.id, body);
    return { ...answer, outcome: { tag: "response", val: { ...outcome.val, body: new Uint8Array(), blob } } };
  }

  /** Returns the body with its attachments. */
  #bodyOf({ request: { body }, options }: HostRequest): Uint8Array {
    const parts: Part[] = [];
    let start = 0;
    for (const { position, blob, offset, length } of options?.attachments ?? []) {
      parts.push(body.subarray(start, Number(position)), this.readBlob(blob, Number(offset), Number(length)));
      start = Number(position);
    }
    return readParts([...parts, body.subarray(start)]);
  }
}

/**
 * The test host has no manifest, so a `fetch` goes to the origin of its URL.
 *
 * @internal
 */
export function targetOf({ destination, request }: HostRequest): { to: string; path: string } {
  if (destination) return { to: destination, path: request.path };
  const url = new URL(request.path);
  return { to: url.origin, path: url.pathname + url.search };
}

function isBelow(url: string, prefix: string): boolean {
  return url.startsWith(prefix) && (prefix.endsWith("/") || /^([/?&]|$)/.test(url.slice(prefix.length)));
}
