/**
 * Test a connector in Node.js: build an {@link event} and run it with a {@link TestHost}.
 *
 * @module
 */

import { provideSettings } from "./config.js";
import type { Connector } from "./connector.js";
import { Context, type Event, type Output, type Reading } from "./context.js";
import { Failure, type StepErrorKind } from "./failure.js";
import { type Content, type HttpRequest, Payload } from "./http.js";
import { decodeJson, encodeJson, toPayload, toRequest, toResponse } from "./http.js";
import { Execution, type StepResult } from "./step.js";
import { virtualDate, virtualRandom } from "./virtual.js";

const START = 1_700_000_000_000;

/** Creates a first-attempt webhook event. */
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
 * A mock host for the events of one source. It keeps state and timers between flows, and enforces no limits.
 *
 * It replaces `Date` and `Math.random` while a flow runs, so run one flow at a time.
 */
export class TestHost<State = unknown> {
  /** Every step and batch read so far. `to` names the destination or reader. */
  readonly requests: (HttpRequest & { to: string })[] = [];
  readonly #responses: { to: string; result: StepResult }[] = [];
  readonly #timers = new Map<string, { due: number; event: Event }>();
  #state: Uint8Array | null = null;
  #now = START;

  constructor(
    private readonly connector: Connector<State>,
    private readonly settings: Record<string, string> = {},
  ) {}

  /** Queues a status, or an error such as `uncertain`, for the next request to a destination or reader. */
  respond(to: string, status: StepErrorKind, content: Content = {}): this {
    const result: StepResult =
      typeof status === "number"
        ? { tag: "ok", val: { ...toPayload(content), status } }
        : { tag: "err", val: { kind: status, message: status } };
    this.#responses.push({ to, result });
    return this;
  }

  /** Returns the source's state. */
  state(): State | undefined {
    return this.#state ? decodeJson(this.#state, "state") : undefined;
  }

  /** Runs a flow to its end and commits its state and timers. Rejects if it fails or a request has no response. */
  flow(event: Event): Promise<Output> {
    this.#now = Math.max(this.#now, event.receivedAt);
    return this.#commit(event);
  }

  /** Advances the clock, runs the timers that become due, and returns their outputs. */
  async advance(milliseconds: number): Promise<Output[]> {
    const end = this.#now + milliseconds;
    const outputs = [];
    for (;;) {
      const [next] = [...this.#timers].sort(([, left], [, right]) => left.due - right.due);
      if (!next || next[1].due > end) break;
      const [name, { due, event }] = next;
      this.#timers.delete(name);
      this.#now = Math.max(this.#now, due);
      outputs.push(await this.#commit(event, name));
    }
    this.#now = end;
    return outputs;
  }

  async #commit(event: Event, timer?: string): Promise<Output> {
    const real = [Date, Math.random] as const;
    globalThis.Date = virtualDate(() => this.#now);
    provideSettings((name) => this.settings[name]);
    const output = await this.#execute(event, timer).finally(() => ([globalThis.Date, Math.random] = real));
    if (output.state !== undefined) this.#state = output.state;
    for (const [name, change] of output.timers) {
      this.#timers.delete(name);
      if (!change) continue;
      const { due, body } = change;
      const fired = Object.assign(new Payload([], body), { ...event, body, trigger: "timer" as const });
      this.#timers.set(name, { due: due instanceof Date ? due.getTime() : this.#now + due, event: fired });
    }
    return output;
  }

  async #execute(event: Event, timer?: string): Promise<Output> {
    const reads = this.connector.prepare?.(new Context<State>(event, timer, this.#state, [])) ?? {};
    const readings = Object.entries(reads).flatMap(([reader, keys]) => (keys.length ? this.#read(reader, keys) : []));
    const journal: StepResult[] = [];
    for (;;) {
      Math.random = virtualRandom();
      const ctx = new Context<State>(event, timer, this.#state, readings);
      let index = 0;
      const answer = (to: string, request: HttpRequest) => (journal[index++] ??= this.#answer(to, request));
      try {
        const execution = new Execution(ctx.steps, this.connector.run(ctx));
        do await new Promise((idle) => setTimeout(idle));
        while (execution.advance((steps) => steps.map((step) => answer(step.destination, step.request))));
        return ctx.output;
      } catch (error) {
        if (!(error instanceof Failure) || error.step === undefined) throw error;
        delete journal[error.step];
      }
    }
  }

  #read(reader: string, keys: string[]): Reading[] {
    const request = this.connector.encodeRead!(reader, keys);
    const result = this.#answer(reader, toRequest(request.method, request.path, request));
    if (result.tag === "err") throw Failure.retry(result.val.message);
    const records = this.connector.decodeRead!(reader, keys, toResponse(result.val));
    return records.map(([key, value]) => ({ reader, key, value: encodeJson(value) }));
  }

  #answer(to: string, request: HttpRequest): StepResult {
    const position = this.#responses.findIndex((response) => response.to === to);
    if (position < 0) throw new Error(`no response is queued for ${request.method} ${request.path} to ${to}`);
    this.requests.push(Object.assign(request, { to }));
    return this.#responses.splice(position, 1)[0].result;
  }
}
