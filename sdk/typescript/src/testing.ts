/**
 * Test a connector with `forebay pack test`: build an {@link event} and run it with a {@link TestHost}.
 *
 * @module
 */

import type { Connector } from "./connector.js";
import type { Event, Output } from "./context.js";
import type { HostErrorKind, Outcome } from "./contract.js";
import { type Content, toPayload } from "./http.js";
import type { Payload } from "./payload.js";
import { runner } from "./test-execution.js";
import { TestRun } from "./test-run.js";
import { START, type TestRequest, World, callbackAddress } from "./test-world.js";
import { type Key, decodeJson, encodeJson, toKey } from "./text.js";

export type { RunStatus, TestRun } from "./test-run.js";
export type { TestRequest };

/** A body and headers, and the time until they arrive on the mock clock. */
export type Delayed = Content & { delayMs?: number };

/** Creates a first-attempt webhook event. For one of the `flows`, set `trigger` to `start` and `route` to its name. */
export function event(content: Content, fields: Partial<Omit<Event, keyof Payload>> = {}): Event {
  const payload = toPayload(content);
  return Object.assign(payload, {
    id: "evt_0000000000007000800000000000000a",
    tenant: "test",
    route: "test",
    routeVersion: 1,
    sourceKey: undefined,
    dedupKey: "webhook-1",
    receivedAt: START,
    contentType: payload.header("content-type") ?? "",
    attempt: 1,
    trigger: "webhook" as const,
    ...fields,
  });
}

/**
 * A mock host with a mock clock. It keeps state, records, timers and signals between flows, and runs their children
 * and successors. It retries no failed flow, and limits only the size of state. Await each call before making the next.
 */
export class TestHost<State = unknown> {
  readonly #world: World<TestRun>;
  #sourceKey: string | undefined;

  constructor(connector: Connector<State>, settings: Record<string, string> = {}) {
    // Anywhere else, a flow would have other globals, and its requests would reach the real APIs.
    if (!runner.whenIdle) throw new Error("the test host works only in the sandbox: run `forebay pack test`");
    this.#world = new World(connector, settings);
  }

  /** Every request and batch read so far. */
  get requests(): TestRequest[] {
    return this.#world.requests;
  }

  /** Every run so far, including children and those of timers. */
  get runs(): TestRun[] {
    return this.#world.runs;
  }

  /** The signals that no wait has consumed. */
  get signals(): (Payload & { name: string; key: string })[] {
    return this.#world.availableSignals();
  }

  /** The values of all records, by key. */
  get records(): Map<string, unknown> {
    return new Map(this.#world.records.list("", null, Infinity).records.map(({ key, value }) => [key, value]));
  }

  /** Creates or replaces a record. */
  putRecord(key: Key, value: unknown): this {
    this.#world.records.write([{ key: toKey(key), value: encodeJson(value, "record"), version: null }]);
    return this;
  }

  /** Sets the pack's `state.max_kib`, which is 64 by default. `null` stands for a pack without `[state]`. */
  limitState(kib: number | null): this {
    this.#world.stateLimit = kib && kib * 1024;
    return this;
  }

  /**
   * Queues a status, or an error such as `uncertain`, for the next request to a destination or reader. For `fetch`,
   * `to` is the URL or a prefix of it, such as `https://api.github.com`.
   *
   * A step completes `delayMs` after its start on the mock clock, so delays choose the order of completions. Steps that
   * end at the same time complete in the order in which they started. A request that finds no response never completes.
   * `heldMs` is an outage that comes first: the host hides it by retrying, and timers stand still.
   */
  respond(to: string, status: number | HostErrorKind, options: Delayed & { heldMs?: number } = {}): this {
    const outcome: Outcome =
      typeof status === "number"
        ? { tag: "response", val: { ...toPayload(options), status } }
        : { tag: "error", val: { kind: status, message: status } };
    this.#world.responses.push({ to, outcome, heldMs: options.heldMs ?? 0, delayMs: options.delayMs ?? 0 });
    return this;
  }

  /** Sends a signal, now or after `delayMs`. A run that it wakes continues when the host next runs anything. */
  signal(name: string, key: Key, options: Delayed = {}): this {
    const send = () => this.#world.signal({ name, key: toKey(key) }, toPayload(options));
    if (options.delayMs) this.#world.schedule(this.#world.now + options.delayMs, send);
    else send();
    return this;
  }

  /** Makes the request to a URL from `ctx.callback`, now or after `delayMs`. Throws if the URL is unknown or used. */
  callback(url: string, options: Delayed = {}): this {
    if (!this.#world.callbacks.delete(url)) throw new Error(`${url} is not an unused callback URL`);
    const { name, key } = callbackAddress(url);
    return this.signal(name, key, options);
  }

  /** Returns the state of a source, which defaults to that of the latest event passed to this host. */
  state(sourceKey = this.#sourceKey): State | undefined {
    const state = this.#world.source(sourceKey).state;
    return state ? decodeJson(state, "state") : undefined;
  }

  /** Runs a flow and its successors to the end, and advances the clock for that. Rejects if one fails or is stuck. */
  flow(event: Event): Promise<Output> {
    return this.#admit(event).finish();
  }

  /** Runs a flow as far as it gets without advancing the clock. */
  async begin(event: Event): Promise<TestRun> {
    const run = this.#admit(event);
    await this.advance(0);
    return run;
  }

  /**
   * Advances the clock and runs whatever becomes due. Returns the outputs of the timers that fire, and rejects if one
   * of their flows fails.
   */
  async advance(milliseconds: number): Promise<Output[]> {
    const end = this.#world.now + milliseconds;
    const isOpenTimer = (run: TestRun) => run.event.trigger === "timer" && !run.hasEnded;
    const [earlier, count] = [this.runs.filter(isOpenTimer), this.runs.length];
    while (await this.#world.runNext(end));
    this.#world.now = end;
    const timers = [...earlier, ...this.runs.slice(count).filter((run) => run.event.trigger === "timer")];
    const stuck = timers.find((run) => run.lacksResponse());
    if (stuck) throw stuck.obstacle();
    return Promise.all(timers.filter((run) => run.hasEnded).map((run) => run.finish()));
  }

  #admit(event: Event): TestRun {
    this.#sourceKey = event.sourceKey;
    this.#world.now = Math.max(this.#world.now, event.receivedAt);
    return new TestRun(this.#world, event, this.#world.source(event.sourceKey));
  }
}
