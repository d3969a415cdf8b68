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
import { type Outcome, type StepHost, Steps, observedRaces } from "./step.js";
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
 * It replaces `Date`, `Math.random`, `Promise.race` and `Promise.any` while a flow runs, so run one flow at a time.
 */
export class TestHost<State = unknown> {
  /** Every step and batch read so far. `to` names the destination or reader. */
  readonly requests: (HttpRequest & { to: string })[] = [];
  readonly #responses: { to: string; outcome: Outcome; delayMs: number }[] = [];
  readonly #timers = new Map<string, { due: number; event: Event }>();
  #state: Uint8Array | null = null;
  #now = START;
  #steps?: Steps;

  constructor(
    private readonly connector: Connector<State>,
    private readonly settings: Record<string, string> = {},
  ) {}

  /**
   * Queues a status, or an error such as `uncertain`, for the next request to a destination or reader.
   *
   * A step completes `delayMs` after its start on the mock clock, so delays choose the order of completions. Steps that
   * end at the same time complete in the order in which they started.
   */
  respond(to: string, status: StepErrorKind, options: Content & { delayMs?: number } = {}): this {
    const outcome: Outcome =
      typeof status === "number"
        ? { tag: "response", val: { ...toPayload(options), status } }
        : { tag: "error", val: { kind: status, message: status } };
    this.#responses.push({ to, outcome, delayMs: options.delayMs ?? 0 });
    return this;
  }

  /** Returns the source's state. */
  state(): State | undefined {
    return this.#state ? decodeJson(this.#state, "state") : undefined;
  }

  /** Runs a flow to its end and commits its state and timers. Rejects if it fails or awaits a missing response. */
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
    this.#now = Math.max(this.#now, end);
    return outputs;
  }

  async #commit(event: Event, timer?: string): Promise<Output> {
    const real = [Date, Math.random, Promise.race, Promise.any] as const;
    globalThis.Date = virtualDate(() => this.#now);
    Object.assign(Promise, observedRaces(() => this.#steps?.raceDecided()));
    provideSettings((name) => this.settings[name]);
    const restore = () => ([globalThis.Date, Math.random, Promise.race, Promise.any] = real);
    const output = await this.#execute(event, timer).finally(restore);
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
    const startedAt = this.#now;
    const journal: JournalEntry[] = [];
    const inFlight = new Set<number>();
    let started = 0;
    const host: StepHost = {
      start: ({ destination, request }) => {
        journal[started] ??= this.#send(destination, request);
        inFlight.add(started);
        return started++;
      },
      next: () => {
        const handle = [...inFlight].reduce((first, other) =>
          journal[other].endsAt < journal[first].endsAt ? other : first,
        );
        const outcome = outcomeOf(journal[handle]);
        inFlight.delete(handle);
        journal[handle].startedBefore = started;
        this.#now = Math.max(this.#now, journal[handle].endsAt);
        return { handle, outcome };
      },
    };
    const reads = this.connector.prepare?.(new Context<State>(event, timer, this.#state, [], new Steps(host))) ?? {};
    const readings = Object.entries(reads).flatMap(([reader, keys]) => (keys.length ? this.#read(reader, keys) : []));
    for (;;) {
      Math.random = virtualRandom();
      const steps = (this.#steps = new Steps(host));
      const ctx = new Context<State>(event, timer, this.#state, readings, steps);
      try {
        steps.follow(this.connector.run(ctx));
        do await new Promise((idle) => setTimeout(idle));
        while (steps.advance());
        return ctx.output;
      } catch (error) {
        if (!(error instanceof Failure) || error.step === undefined) throw error;
        const { request, startedBefore } = journal[error.step];
        if (startedBefore !== started) {
          throw new Error(`cannot retry step ${error.step}: check a response before starting another step`);
        }
        this.#now += error.delayMs ?? 0;
        journal[error.step] = this.#send(request.to, request);
        inFlight.clear();
        started = 0;
        this.#now = startedAt;
      }
    }
  }

  #read(reader: string, keys: string[]): Reading[] {
    const request = this.connector.encodeRead!(reader, keys);
    const outcome = outcomeOf(this.#send(reader, toRequest(request.method, request.path, request)));
    if (outcome.tag === "error") throw Failure.retry(outcome.val.message);
    const records = this.connector.decodeRead!(reader, keys, toResponse(outcome.val));
    return records.map(([key, value]) => ({ reader, key, value: encodeJson(value) }));
  }

  #send(to: string, content: HttpRequest): JournalEntry {
    const request = Object.assign(content, { to });
    this.requests.push(request);
    const position = this.#responses.findIndex((response) => response.to === to);
    if (position < 0) return { request, endsAt: Infinity };
    const [{ outcome, delayMs }] = this.#responses.splice(position, 1);
    return { request, outcome, endsAt: this.#now + delayMs };
  }
}

/** A request that was sent. Without a queued response, it never ends. */
interface JournalEntry {
  request: HttpRequest & { to: string };
  outcome?: Outcome;
  endsAt: number;
  /** The number of steps that the flow had started when it received the outcome. */
  startedBefore?: number;
}

function outcomeOf({ request, outcome }: JournalEntry): Outcome {
  if (!outcome) throw new Error(`no response is queued for ${request.method} ${request.path} to ${request.to}`);
  return outcome;
}
