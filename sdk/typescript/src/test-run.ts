// A run in the test host. It keeps a journal and carries out steps by the rules of the real host.

import { dispatch } from "./connector.js";
import { Context, type Event, type Output, type Reading } from "./context.js";
import type {
  Address,
  Child,
  Completion,
  HostDue,
  HostErrorKind,
  HostOutcome as Outcome,
  HostRequest,
  Step,
} from "./contract.js";
import { days } from "./duration.js";
import { Failure, StepError } from "./failure.js";
import { Payload, toPayload, toRequest, toResponse } from "./http.js";
import type { HttpResponse } from "./payload.js";
import { Execution } from "./test-execution.js";
import { type Scheduled, Source, type StoredSignal, type World, callbackAddress, targetOf } from "./test-world.js";
import { decodeJson, encode, encodeJson, toKey } from "./text.js";

/** The defaults of `limits.flow_age_seconds` and `limits.child_depth`. */
const FLOW_AGE_MS = days(90);
const CHILD_DEPTH_MAX = 16;

/** How far a run has come. A `queued` one has not started, for example because its source is busy. */
export type RunStatus = "queued" | "waiting" | "succeeded" | "failed" | "cancelled";

/** A step in the journal. */
interface Entry {
  handle: number;
  step: Step | { tag: "timer" };
  isShielded?: boolean;
  outcome?: Outcome;
  endedAt?: number;
  /** Orders the outcomes. For a wait, it is that of its signal. */
  ordinal?: number;
  /** When the attempt of a request starts. Until then, the host holds it. */
  sentAt?: number;
  isWithdrawn?: boolean;
  /** Whether it is a request whose response is on its way. */
  isInFlight?: boolean;
  /** Prevents the step from ending, and gives back its signal. */
  undo?(): void;
}

/** A completion that the flow has received. */
interface Reception {
  entry: Entry;
  at: number;
  elapsed: number;
  /** The length of the journal at that point. */
  started: number;
}

const success = (body: Uint8Array | null = null, headers: Payload["headers"] = []): Outcome => ({
  tag: "response",
  val: { status: 200, headers, body: body ?? new Uint8Array() },
});
const failure = (kind: HostErrorKind | "run-cancelled", message: string): Outcome => ({
  tag: "error",
  val: { kind, message },
});
const TIMER = { tag: "timer" } as const;
const CANCELLED = failure("run-cancelled", "the run was cancelled");
const REFUSED = failure("run-cancelled", "the run was cancelled, so the step was refused; use `compensate`");
const isCancellation = ({ outcome }: Entry) => outcome?.tag === "error" && outcome.val.kind === "run-cancelled";

/** A run in a `TestHost`. */
export class TestRun {
  readonly id: string;
  readonly event: Event;
  status: RunStatus = "queued";
  /** Set once the flow has returned. */
  output?: Output;
  /** Set once the run has failed or been cancelled. */
  error?: unknown;
  /** The answer that the flow has given with `ctx.respond`. */
  response?: HttpResponse;
  /** The URLs that the flow has created with `ctx.callback`. */
  readonly callbacks: string[] = [];
  /** The runs that the flow has started. */
  readonly children: TestRun[] = [];
  /** The run that this one has continued as. */
  successor?: TestRun;
  /** The tags that its flow has added. */
  readonly tags = new Set<string>();

  readonly #world: World<TestRun>;
  readonly #source: Source<TestRun>;
  readonly #timer: string | undefined;
  readonly #admittedAt: number;
  #beganAt?: number;
  #depth = 0;
  /** The source keys of the ancestors that wait for this run. */
  #blockedSources: (string | undefined)[] = [];
  #onEnd?: (outcome: Outcome) => void;
  #cancellation?: "requested" | "delivered";
  /** Whether its parent has started it within `ctx.compensate`. */
  #isShielded = false;
  #isScheduled = false;

  readonly #journal: Entry[] = [];
  /** The steps that take effect when the flow next waits or returns. */
  readonly #unsent: Entry[] = [];
  /** The steps that have taken effect, and have not ended or been withdrawn. */
  readonly #outstanding = new Set<Entry>();
  /** The steps that have ended and that the flow has not received, in the order of their ends. */
  readonly #ended = new Set<Entry>();
  readonly #received: Reception[] = [];
  /** The latest start of an attempt. Timers run from then on. */
  #sentAt = 0;
  /** Wakes the run when its timer has run out. */
  #alarm?: Scheduled;

  #readings?: Reading[];
  #current?: { execution: Execution; ctx: Context; position: number; started: number; isWaiting: boolean };

  /** @internal */
  constructor(world: World<TestRun>, event: Event, source: Source<TestRun>, timer?: string) {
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

  /** Advances the clock until the run and its successors have ended. Rejects unless they succeed. */
  async finish(): Promise<Output> {
    while (!this.hasEnded) {
      if (!(await this.#world.runNext(this.#admittedAt + FLOW_AGE_MS))) this.#end("failed", this.obstacle());
    }
    if (this.status !== "succeeded") throw this.error;
    return this.successor ? this.successor.finish() : this.output!;
  }

  /** Cancels the run and its children. Unless `force` is set, they can compensate when the host next runs anything. */
  cancel({ force = false } = {}): this {
    this.successor?.cancel({ force });
    if (this.hasEnded || (this.#cancellation && !force)) return this;
    this.#cancellation ??= "requested";
    if (force || this.#journal.length === 0) {
      this.#end("cancelled", new StepError("cancelled", "the run was cancelled"));
    }
    for (const entry of [...this.#outstanding]) {
      const isUnderWay = entry.isInFlight && entry.sentAt! <= this.#world.now;
      if (isUnderWay || entry.isShielded || entry.step.tag === "call") continue;
      entry.undo?.();
      this.#finishStep(entry, CANCELLED);
    }
    for (const child of this.children) if (force || !child.#isShielded) child.cancel({ force });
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
    const blocker = this.status === "queued" ? this.#source.lane[0] : this.#openChild();
    return blocker && blocker !== this ? blocker.obstacle() : new Error("the flow has reached its maximum age");
  }

  #openChild(): TestRun | undefined {
    const last = (run: TestRun): TestRun => (run.successor ? last(run.successor) : run);
    return this.children.map(last).find((child) => !child.hasEnded);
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
    for (; current.isWaiting || execution.steps.mustWait(); current.isWaiting = false) {
      if (execution.steps.task) {
        execution.enter(execution.steps.task);
        continue;
      }
      current.isWaiting = true;
      this.#sendSteps();
      const reception = this.#received[current.position] ?? this.#receive(execution.steps.timer, execution.clock);
      if (!reception) return;
      const { handle, outcome = { tag: "timer" } } = reception.entry as Pick<Completion, "handle" | "outcome">;
      current.position++;
      if (outcome.tag === "timer") current.started++;
      execution.clock = reception.at;
      execution.enter(() => execution.steps.complete({ handle, outcome, elapsed: BigInt(reception.elapsed) }));
    }
    const result = execution.enter(() => execution.steps.finish(execution.unhandled.values())) as Uint8Array | null;
    const { successor } = ctx.output;
    if (successor && result) throw new Error("a flow that continues as a new run cannot also have a result");
    this.#sendSteps();
    this.#commit(ctx.output);
    this.output = result ? { ...ctx.output, result: decodeJson(result, "result") } : ctx.output;
    if (this.#cancellation === "delivered" || (this.#cancellation && successor)) {
      return this.#end("cancelled", new StepError("cancelled", "the run was cancelled"));
    }
    if (successor) this.#continueAs(successor);
    this.#end("succeeded");
    this.#onEnd?.(success(result));
  }

  /** Calls the flow from its start. */
  #execute() {
    const { connector } = this.#world;
    let isShielded = false;
    const cursor = { position: 0, started: 0, isWaiting: false };
    const start = (step: Step) => {
      if (cursor.started === this.#journal.length) this.#add(step, isShielded);
      return cursor.started++;
    };
    const withdraw = (handle: number) => this.#withdraw(this.#journal[handle]);
    const shield = (value: boolean) => void (isShielded = value);
    const tag = (value: string) => void this.tags.add(value);
    const seed = BigInt(this.#world.runs.indexOf(this) + 1);
    this.#beganAt ??= this.#world.now;
    const execution = new Execution({ start, withdraw, shield, tag }, this.#world, this.#beganAt, seed);
    const createContext = (readings: Reading[]) =>
      new Context(this.event, this.#timer, this.#source.state, readings, execution.steps);
    const ctx = execution.enter(() => {
      const reads = () => Object.entries(connector.prepare?.(createContext([])) ?? {});
      this.#readings ??= reads().flatMap(([reader, keys]) => this.#read(reader, keys.map(toKey)));
      const ctx = createContext(this.#readings);
      execution.steps.follow((ctx) => dispatch(connector, ctx), ctx, (value) => ctx.encodeResult(value));
      return ctx;
    });
    return Object.assign(cursor, { execution, ctx });
  }

  #read(reader: string, keys: string[]): Reading[] {
    if (keys.length === 0) return [];
    const { connector } = this.#world;
    const options = connector.encodeRead!(reader, keys);
    const step = { destination: reader, request: toRequest(options.method, options.path, options), options: null };
    this.#world.receive(step);
    const outcome = this.#world.answer(step)?.outcome;
    if (!outcome) throw missingResponse(step);
    if (outcome.tag === "error") throw Failure.retry(outcome.val.message);
    if (outcome.val.blob) throw Failure.reject("the response of the reader is too large");
    const records = connector.decodeRead!(reader, keys, toResponse(outcome.val));
    return records.map(([key, value]) => ({ reader, key: toKey(key), value: encodeJson(value, "reading") }));
  }

  #add(step: Step, isShielded: boolean): void {
    const entry = { handle: this.#journal.length, step, isShielded };
    this.#journal.push(entry);
    if (this.#cancellation && !isShielded) this.#finishStep(entry, REFUSED);
    else this.#unsent.push(entry);
  }

  #withdraw(entry: Entry): void {
    if (entry.isWithdrawn) return;
    entry.isWithdrawn = true;
    this.#outstanding.delete(entry);
    this.#ended.delete(entry);
    entry.undo?.();
  }

  /** Chooses the next completion for a flow that has waited since `since`, with a timer of `delay` or without one. */
  #receive(delay: bigint | null, since: number): Reception | undefined {
    const { now } = this.#world;
    let entry = this.#nextEnded();
    let elapsed = 0;
    if (this.#alarm) this.#alarm.isCancelled = true;
    if (delay !== null) {
      let start = Math.max(since, this.#sentAt);
      for (const { sentAt = 0 } of this.#outstanding) start = Math.max(start, sentAt);
      elapsed = Math.min(Math.max(0, Math.floor((entry?.endedAt ?? now) - start)), Number(delay));
      if (elapsed === Number(delay)) this.#journal.push((entry = { handle: this.#journal.length, step: TIMER }));
      else if (!entry) this.#alarm = this.#world.schedule(start + Number(delay), () => this.#wake());
    }
    if (!entry) return undefined;
    if (isCancellation(entry) && this.#cancellation) this.#cancellation = "delivered";
    this.#ended.delete(entry);
    const reception = { entry, at: now, elapsed, started: this.#journal.length };
    this.#received.push(reception);
    return reception;
  }

  /** Signals come in the order of their arrival. The flow learns of its cancellation after all other outcomes. */
  #nextEnded(): Entry | undefined {
    const [first] = this.#ended;
    if (!first || !(first.step.tag === "wait" || isCancellation(first))) return first;
    const [other] = [...this.#ended].filter((entry) => !isCancellation(entry)).sort((a, b) => a.ordinal! - b.ordinal!);
    const isUnderWay = () => [...this.#outstanding].some((entry) => !entry.isShielded);
    return other ?? (this.#cancellation === "requested" && isUnderWay() ? undefined : first);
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
    const { records } = this.#world;
    switch (step.tag) {
      case "request":
        return this.#sendRequest(entry, step.val, delayMs);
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
      case "get-records":
        return this.#finishStep(entry, success(encodeJson(records.get(step.val))));
      case "list-records": {
        const { prefix, after, limit } = step.val;
        return this.#finishStep(entry, success(encodeJson(records.list(prefix, after, limit))));
      }
      case "write-records":
        return this.#finishStep(entry, success(encodeJson(records.write(step.val))));
    }
  }

  #sendRequest(entry: Entry, request: HostRequest, delayMs: number): void {
    const world = this.#world;
    const answer = world.answer(request);
    const sentAt = world.now + delayMs + (answer?.heldMs ?? 0);
    const send = () => {
      world.receive(request);
      if (answer) this.#finishStepAt(sentAt + answer.delayMs, entry, answer.outcome);
    };
    Object.assign(entry, { sentAt, isInFlight: answer !== undefined });
    if (sentAt === world.now) return send();
    const scheduled = world.schedule(sentAt, send);
    entry.undo = () => void (scheduled.isCancelled = true);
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
    const receive = (signal: StoredSignal) => {
      stop();
      entry.undo = () => {
        signal.isConsumed = false;
        mailbox.match(this.#world.now);
      };
      this.#finishStep(entry, success(signal.payload.body, signal.payload.headers));
      entry.ordinal = signal.ordinal;
    };
    entry.undo = stop;
    mailbox.waits.add(receive);
    mailbox.match(this.#world.now);
  }

  #startChild(entry: Entry, { flow, input, sourceKey }: Child): void {
    const isAwaited = entry.step.tag === "call";
    const blockedSources = isAwaited ? [...this.#blockedSources, this.event.sourceKey] : [];
    if (this.#depth >= CHILD_DEPTH_MAX) {
      return this.#finishStep(entry, failure("refused", `children are nested more than ${CHILD_DEPTH_MAX} deep`));
    }
    if (sourceKey !== null && blockedSources.includes(sourceKey)) {
      return this.#finishStep(entry, failure("refused", "the child has the source key of a run that waits for it"));
    }
    const source = sourceKey === null ? new Source<TestRun>() : this.#world.source(sourceKey);
    const child = this.#startRun(flow, input, sourceKey ?? undefined, source);
    child.#depth = this.#depth + 1;
    child.#blockedSources = blockedSources;
    child.#isShielded = entry.isShielded!;
    this.children.push(child);
    if (isAwaited) child.#onEnd = (outcome) => this.#finishStep(entry, outcome);
    else this.#finishStep(entry, success(encode(child.id)));
  }

  #continueAs({ flow, input }: NonNullable<Output["successor"]>): void {
    const { lane } = this.#source;
    const successor = (this.successor = this.#startRun(flow, input, this.event.sourceKey, this.#source));
    if (lane.at(-1) === successor) lane.splice(1, 0, lane.pop()!);
    successor.#depth = this.#depth;
    successor.#blockedSources = this.#blockedSources;
    successor.#onEnd = this.#onEnd;
    this.#onEnd = undefined;
  }

  #startRun(flow: string, input: Uint8Array, sourceKey: string | undefined, source: Source<TestRun>): TestRun {
    if (!Object.hasOwn(this.#world.connector.flows ?? {}, flow)) throw new Error(`there is no flow \`${flow}\``);
    const id = `evt_${this.#world.runs.length.toString(16).padStart(32, "0")}`;
    const event = Object.assign(jsonPayload(input), {
      id,
      tenant: this.event.tenant,
      route: flow,
      routeVersion: this.event.routeVersion,
      sourceKey,
      dedupKey: id,
      receivedAt: this.#world.now,
      contentType: "application/json",
      attempt: 1,
      trigger: "start" as const,
    });
    return new TestRun(this.#world, event, source);
  }

  #finishStepAt(time: number, entry: Entry, outcome: Outcome): void {
    const scheduled = this.#world.schedule(time, () => this.#finishStep(entry, outcome));
    entry.undo = () => void (scheduled.isCancelled = true);
  }

  #finishStep(entry: Entry, outcome: Outcome): void {
    if (entry.isWithdrawn) return;
    if (this.#cancellation && outcome.tag === "error" && outcome.val.kind === "cancelled") outcome = CANCELLED;
    const { now } = this.#world;
    Object.assign(entry, { outcome, endedAt: now, ordinal: ++this.#world.ordinal, isInFlight: false });
    this.#sentAt = Math.max(this.#sentAt, Math.min(entry.sentAt ?? 0, now));
    this.#outstanding.delete(entry);
    this.#ended.add(entry);
    this.#wake();
  }

  #fail(error: unknown): void {
    if (error instanceof Failure && error.step !== undefined) return this.#retry(error.step, error.delayMs);
    const isCancelled = error instanceof Failure && error.kind === "cancelled" && this.#cancellation;
    this.#end(isCancelled ? "cancelled" : "failed", error);
  }

  /** Sends a request again, and replays the flow up to its completion. Only sleeps and timers may have followed it. */
  #retry(handle: number, delayMs?: number): void {
    const position = this.#received.findIndex(({ entry }) => entry.handle === handle);
    const [{ entry, started }, ...later] = this.#received.splice(position);
    const isReversible = (other: Entry) =>
      this.#unsent.includes(other) || (["sleep", "timer"].includes(other.step.tag) && !this.#outstanding.has(other));
    const undone = this.#journal.splice(started);
    if (!undone.every(isReversible)) {
      const message = `cannot retry step ${handle}: a later step has been carried out, and may depend on its response`;
      return this.#end("failed", new Error(message));
    }
    for (const other of undone) this.#withdraw(other);
    for (const other of later) if (other.entry.handle < started) this.#ended.add(other.entry);
    this.#current = undefined;
    if (this.#cancellation && !entry.isShielded) return this.#finishStep(entry, REFUSED);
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

  #end(status: "succeeded" | "failed" | "cancelled", error?: unknown): void {
    this.status = status;
    this.error = error;
    if (this.#alarm) this.#alarm.isCancelled = true;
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
