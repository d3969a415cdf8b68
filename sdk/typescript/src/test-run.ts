// A run in the test host. It keeps a journal and carries out steps by the rules of the real host.

import { dispatch } from "./connector.js";
import { Context, type Event, type Output, type Reading } from "./context.js";
import { type HostDue, days } from "./duration.js";
import { Failure, StepError, type StepErrorKind } from "./failure.js";
import { type HttpResponse, Payload, toPayload, toRequest, toResponse } from "./http.js";
import type { Address, Child, HostRequest, Outcome, Step } from "./steps.js";
import { Execution } from "./test-execution.js";
import { Source, type World, callbackAddress, targetOf } from "./test-world.js";
import { decodeJson, encode, encodeJson, toKey } from "./text.js";

/** The defaults of `limits.flow_age_seconds` and `limits.child_depth`. */
const FLOW_AGE_MS = days(90);
const CHILD_DEPTH_MAX = 16;

/** How far a run has come. A `queued` one has not started, for example because its source is busy. */
export type RunStatus = "queued" | "waiting" | "done" | "failed" | "cancelled";

/** A step in the journal. */
interface Entry {
  handle: number;
  step: Step;
  outcome?: Outcome;
  endedAt?: number;
  isWithdrawn?: boolean;
  /** Whether it is a request whose response is on its way. */
  isInFlight?: boolean;
  /** Prevents the step from ending, and gives back its signal. */
  undo?(): void;
}

const success = (body: Uint8Array | null = null, headers: Payload["headers"] = []): Outcome => ({
  tag: "response",
  val: { status: 200, headers, body: body ?? new Uint8Array() },
});
const failure = (kind: Exclude<StepErrorKind, number>, message: string): Outcome => ({
  tag: "error",
  val: { kind, message },
});
const CANCELLED = failure("cancelled", "the run was cancelled");
const isCancellation = ({ outcome }: Entry) => outcome?.tag === "error" && outcome.val.kind === "cancelled";

/** A run in a `TestHost`. */
export class TestRun {
  readonly id: string;
  readonly event: Event;
  status: RunStatus = "queued";
  /** Set once the run is done. */
  output?: Output;
  /** Set once the run has failed or been cancelled. */
  error?: unknown;
  /** The answer that the flow has given with `ctx.respond`. */
  response?: HttpResponse;
  /** The URLs that the flow has created with `ctx.callback`. */
  readonly callbacks: string[] = [];
  /** The runs that the flow has started. */
  readonly children: TestRun[] = [];

  readonly #world: World;
  readonly #source: Source;
  readonly #timer: string | undefined;
  readonly #admittedAt: number;
  #depth = 0;
  /** The source keys of the ancestors that wait for this run. */
  #blockedSources: (string | undefined)[] = [];
  #onEnd?: (outcome: Outcome) => void;
  #cancellation?: "requested" | "delivered";
  #isScheduled = false;

  readonly #journal: Entry[] = [];
  /** The steps that take effect when the flow next waits or returns. */
  readonly #unsent: Entry[] = [];
  /** The steps that have taken effect, and have not ended or been withdrawn. */
  readonly #outstanding = new Set<Entry>();
  /** The steps that have ended and that the flow has not received, in the order of their ends. */
  readonly #ended = new Set<Entry>();
  readonly #received: Entry[] = [];
  /** The number of completions that preceded the latest new step or withdrawal. */
  #settled = 0;

  #readings?: Reading[];
  #current?: { execution: Execution; ctx: Context; position: number };

  /** @internal */
  constructor(world: World, event: Event, source: Source, timer?: string) {
    this.id = `run_${world.runs.push(this).toString(16).padStart(32, "0")}`;
    this.event = event;
    this.#world = world;
    this.#source = source;
    this.#timer = timer;
    this.#admittedAt = world.now;
    if (event.sourceKey === undefined || source.lane.push(this) === 1) this.#wake();
  }

  get hasEnded(): boolean {
    return this.status !== "queued" && this.status !== "waiting";
  }

  /** Advances the clock until the run has ended. Rejects if it fails, is cancelled or cannot continue. */
  async finish(): Promise<Output> {
    while (!this.hasEnded) {
      if (!(await this.#world.runNext(this.#admittedAt + FLOW_AGE_MS))) this.#end("failed", this.obstacle());
    }
    if (!this.output) throw this.error;
    return this.output;
  }

  /** Cancels the run and its children. Unless `force` is set, they can compensate when the host next runs anything. */
  cancel({ force = false } = {}): this {
    if (this.hasEnded || (this.#cancellation && !force)) return this;
    this.#cancellation = "requested";
    if (force || this.#journal.length === 0) {
      this.#end("cancelled", new StepError("cancelled", "the run was cancelled"));
    }
    for (const entry of [...this.#outstanding]) {
      if (entry.isInFlight || entry.step.tag === "call") continue;
      entry.undo?.();
      this.#finishStep(entry, CANCELLED);
    }
    for (const child of this.children) child.cancel({ force });
    return this;
  }

  /**
   * Returns `true` if the flow only waits for requests that have found no response.
   *
   * @internal
   */
  lacksResponse(): boolean {
    const isUnanswered = ({ step, isInFlight }: Entry) => step.tag === "request" && !isInFlight;
    return this.status === "waiting" && [...this.#outstanding].every(isUnanswered);
  }

  /**
   * Explains why the run cannot continue.
   *
   * @internal
   */
  obstacle(): Error {
    for (const { step } of this.#outstanding) {
      if (step.tag === "request") return missingResponse(step.val);
      if (step.tag === "wait") return new Error(`no signal \`${step.val[0].name}\` has the key ${step.val[0].key}`);
      if (step.tag === "wait-callback") return new Error(`no request was made to ${step.val[0]}`);
    }
    const blocker = this.status === "queued" ? this.#source.lane[0] : this.children.find((child) => !child.hasEnded);
    return blocker && blocker !== this ? blocker.obstacle() : new Error("the flow has reached its maximum age");
  }

  #wake(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    this.#world.schedule(this.#world.now, () => {
      this.#isScheduled = false;
      try {
        if (!this.hasEnded) this.#resume();
      } catch (error) {
        this.#fail(error);
      }
    });
  }

  /** Executes the flow until it has ended, or needs a completion that is not there. */
  #resume(): void {
    this.status = "waiting";
    const current = (this.#current ??= this.#execute());
    const { execution, ctx } = current;
    while (execution.steps.mustWait()) {
      if (execution.steps.task) {
        execution.enter(execution.steps.task);
        continue;
      }
      this.#sendSteps();
      const entry = this.#received[current.position] ?? this.#receive();
      if (!entry) return;
      current.position++;
      execution.clock = Math.max(execution.clock, entry.endedAt!);
      execution.enter(() => execution.steps.complete({ handle: entry.handle, outcome: entry.outcome! }));
    }
    const result = ctx.encodeResult(execution.steps.finish(execution.unhandled.values()));
    this.#sendSteps();
    this.#commit(ctx.output);
    this.output = result ? { ...ctx.output, result: decodeJson(result, "result") } : ctx.output;
    this.#end("done");
    this.#onEnd?.(success(result));
  }

  /** Calls the flow from its start. */
  #execute() {
    const { connector } = this.#world;
    let started = 0;
    const start = (step: Step) => {
      if (started === this.#journal.length) this.#add(step);
      return started++;
    };
    const withdraw = (handle: number) => this.#withdraw(this.#journal[handle]);
    const seed = BigInt(this.#world.runs.indexOf(this) + 1);
    const execution = new Execution({ start, withdraw }, this.#world, this.#admittedAt, seed);
    const createContext = (readings: Reading[]) =>
      new Context(this.event, this.#timer, this.#source.state, readings, execution.steps);
    const ctx = execution.enter(() => {
      const reads = () => Object.entries(connector.prepare?.(createContext([])) ?? {});
      this.#readings ??= reads().flatMap(([reader, keys]) => this.#read(reader, keys.map(toKey)));
      const ctx = createContext(this.#readings);
      execution.steps.follow((ctx) => dispatch(connector, ctx), ctx);
      return ctx;
    });
    return { execution, ctx, position: 0 };
  }

  #read(reader: string, keys: string[]): Reading[] {
    if (keys.length === 0) return [];
    const { connector } = this.#world;
    const options = connector.encodeRead!(reader, keys);
    const step = { destination: reader, request: toRequest(options.method, options.path, options), options: null };
    const outcome = this.#world.send(step)?.outcome;
    if (!outcome) throw missingResponse(step);
    if (outcome.tag === "error") throw Failure.retry(outcome.val.message);
    if (outcome.val.blob) throw Failure.reject("the response of the reader is too large");
    const records = connector.decodeRead!(reader, keys, toResponse(outcome.val));
    return records.map(([key, value]) => ({ reader, key: toKey(key), value: encodeJson(value) }));
  }

  #add(step: Step): void {
    const entry = { handle: this.#journal.length, step };
    this.#journal.push(entry);
    this.#settled = this.#received.length;
    if (this.#cancellation === "requested") this.#finishStep(entry, CANCELLED);
    else this.#unsent.push(entry);
  }

  #withdraw(entry: Entry): void {
    if (entry.isWithdrawn) return;
    entry.isWithdrawn = true;
    this.#settled = this.#received.length;
    this.#outstanding.delete(entry);
    this.#ended.delete(entry);
    entry.undo?.();
  }

  /** Chooses the next completion. The flow learns of its cancellation only after all other outcomes. */
  #receive(): Entry | undefined {
    let [entry] = this.#ended;
    if (entry && isCancellation(entry)) entry = [...this.#ended].find((other) => !isCancellation(other)) ?? entry;
    if (!entry) return undefined;
    if (isCancellation(entry) && this.#cancellation === "requested") {
      if (this.#outstanding.size > 0) return undefined;
      this.#cancellation = "delivered";
    }
    this.#ended.delete(entry);
    this.#received.push(entry);
    return entry;
  }

  #sendSteps(): void {
    for (const entry of this.#unsent.splice(0)) {
      if (entry.isWithdrawn) continue;
      this.#outstanding.add(entry);
      this.#send(entry);
    }
  }

  #send(entry: Entry, delayMs = 0): void {
    const { step } = entry;
    switch (step.tag) {
      case "request": {
        const response = this.#world.send(step.val);
        entry.isInFlight = response !== undefined;
        if (response) this.#finishStepAt(this.#world.now + delayMs + response.delayMs, entry, response.outcome);
        return;
      }
      case "sleep":
        return this.#finishStepAt(this.#timeOf(step.val), entry, success());
      case "wait":
        return this.#wait(entry, ...step.val);
      case "wait-callback":
        return this.#wait(entry, callbackAddress(step.val[0]), step.val[1]);
      case "create-callback": {
        const url = `https://forebay.test/callbacks/${this.id}-${entry.handle}`;
        this.callbacks.push(url);
        this.#world.callbacks.add(url);
        return this.#finishStep(entry, success(encode(url)));
      }
      case "start":
      case "call":
        return this.#startChild(entry, step.val);
      case "signal":
        this.#world.signal(step.val[0], jsonPayload(step.val[1]));
        return this.#finishStep(entry, success());
      case "respond":
        if (this.response) throw new Error("the flow has already responded");
        this.response = toResponse(step.val);
        return this.#finishStep(entry, success());
    }
  }

  #timeOf(due: HostDue): number {
    return Number(due.val) + (due.tag === "after" ? this.#world.now : 0);
  }

  #wait(entry: Entry, address: Address, timeout: HostDue | null): void {
    const mailbox = this.#world.mailbox(address);
    const stop = () => {
      mailbox.waits.delete(receive);
      if (timer) timer.isCancelled = true;
    };
    const timeOut = () => {
      stop();
      this.#finishStep(entry, failure("timed-out", "no signal arrived in time"));
    };
    const timer = timeout && this.#world.schedule(this.#timeOf(timeout), timeOut);
    const receive = (signal: { payload: Payload; isConsumed: boolean }) => {
      stop();
      entry.undo = () => {
        signal.isConsumed = false;
        mailbox.match(this.#world.now);
      };
      this.#finishStep(entry, success(signal.payload.body, signal.payload.headers));
    };
    entry.undo = stop;
    mailbox.waits.add(receive);
    mailbox.match(this.#world.now);
  }

  #startChild(entry: Entry, { flow, input, sourceKey }: Child): void {
    if (!Object.hasOwn(this.#world.connector.flows ?? {}, flow)) throw new Error(`there is no flow \`${flow}\``);
    const isAwaited = entry.step.tag === "call";
    const blockedSources = isAwaited ? [...this.#blockedSources, this.event.sourceKey] : [];
    if (this.#depth >= CHILD_DEPTH_MAX) {
      return this.#finishStep(entry, failure("refused", `children are nested more than ${CHILD_DEPTH_MAX} deep`));
    }
    if (sourceKey !== null && blockedSources.includes(sourceKey)) {
      return this.#finishStep(entry, failure("refused", "the child has the source key of a run that waits for it"));
    }
    const id = `evt_${this.#world.runs.length.toString(16).padStart(32, "0")}`;
    const event = Object.assign(jsonPayload(input), {
      id,
      tenant: this.event.tenant,
      route: flow,
      routeVersion: this.event.routeVersion,
      sourceKey: sourceKey ?? undefined,
      dedupKey: id,
      receivedAt: this.#world.now,
      contentType: "application/json",
      attempt: 1,
      trigger: "start" as const,
    });
    const child = new TestRun(this.#world, event, sourceKey === null ? new Source() : this.#world.source(sourceKey));
    child.#depth = this.#depth + 1;
    child.#blockedSources = blockedSources;
    this.children.push(child);
    if (isAwaited) child.#onEnd = (outcome) => this.#finishStep(entry, outcome);
    else this.#finishStep(entry, success(encode(child.id)));
  }

  #finishStepAt(time: number, entry: Entry, outcome: Outcome): void {
    const scheduled = this.#world.schedule(time, () => this.#finishStep(entry, outcome));
    entry.undo = () => void (scheduled.isCancelled = true);
  }

  #finishStep(entry: Entry, outcome: Outcome): void {
    if (entry.isWithdrawn) return;
    Object.assign(entry, { outcome, endedAt: this.#world.now, isInFlight: false });
    this.#outstanding.delete(entry);
    this.#ended.add(entry);
    this.#wake();
  }

  #fail(error: unknown): void {
    if (!(error instanceof Failure)) return this.#end("failed", error);
    if (error.step !== undefined) return this.#retry(this.#journal[error.step], error.delayMs);
    this.#end(error.kind === "cancelled" && this.#cancellation ? "cancelled" : "failed", error);
  }

  /** Sends a request again, and replays the flow up to its completion. */
  #retry(entry: Entry, delayMs?: number): void {
    const position = this.#received.indexOf(entry);
    if (position < this.#settled) {
      const message = `cannot retry step ${entry.handle}: check a response before starting another step`;
      return this.#end("failed", new Error(message));
    }
    for (const later of this.#received.splice(position).slice(1)) this.#ended.add(later);
    this.#current = undefined;
    if (this.#cancellation === "requested") return this.#finishStep(entry, CANCELLED);
    this.#outstanding.add(entry);
    this.#send(entry, delayMs);
    this.#wake();
  }

  #commit({ state, timers }: Output): void {
    const source = this.#source;
    if (state !== undefined) source.state = state;
    for (const [name, change] of timers) {
      const replaced = source.timers.get(name);
      if (replaced) replaced.isCancelled = true;
      if (!change) continue;
      const { due, body } = change;
      const event = Object.assign(new Payload([], body), { ...this.event, body, trigger: "timer" as const });
      const time = due instanceof Date ? due.getTime() : this.#world.now + due;
      source.timers.set(name, this.#world.schedule(time, () => void new TestRun(this.#world, event, source, name)));
    }
  }

  #end(status: "done" | "failed" | "cancelled", error?: unknown): void {
    this.status = status;
    this.error = error;
    for (const entry of [...this.#outstanding, ...this.#ended]) this.#withdraw(entry);
    const { lane } = this.#source;
    if (lane.includes(this)) lane.splice(lane.indexOf(this), 1);
    if (lane[0]?.status === "queued") lane[0].#wake();
    if (status === "failed") this.#onEnd?.(failure("failed", `the child has failed: ${error}`));
    if (status === "cancelled") this.#onEnd?.(failure("cancelled", "the child was cancelled"));
  }
}

function jsonPayload(body: Uint8Array): Payload {
  return toPayload({ body, headers: { "content-type": "application/json" } });
}

function missingResponse(step: HostRequest): Error {
  const { to, path } = targetOf(step);
  return new Error(`no response is queued for ${step.request.method} ${path} to ${to}`);
}
