/**
 * Test a connector with `forebay pack test`: build an {@link event} and run it with a {@link TestHost}.
 *
 * The host itself runs in `forebay`. These classes queue commands for it, and read its report of everything that has
 * happened. A *successor* is the run that takes over after `ctx.continueAs`.
 *
 * @module
 */

import { type SourceRules, describeRules } from "./collect.js";
import type { Event, Output } from "./context.js";
import type { HostErrorKind } from "./contract.js";
import { toWholeMillis } from "./duration.js";
import { type Content, toPayload } from "./http.js";
import type { HttpResponse, Payload } from "./payload.js";
import type { Report, RunStatus, TestRequest } from "./test-report.js";
import { connection, readJson, readOutput, readPayload, readRequest, toBase64 } from "./test-report.js";
import { type Key, decode, encodeJson, toKey } from "./text.js";

export type { RunStatus, TestRequest };
/** @internal */
export { connection } from "./test-report.js";

/** The time at which a host's clock begins. */
const START = 1_700_000_000_000;

/** A body and headers, and the time until they arrive on the simulated clock. */
export type Delayed = Content & { delayMs?: number };

/** An event, and the name or ID of the connection that its run belongs to. A started flow can have rules. */
export type TestEvent = Event & SourceRules & { connection?: string };

/**
 * Creates a webhook. Set `route` if the pack has several. For one of its `flows` or schedules, also set `trigger`.
 *
 * A {@link TestHost} assigns the IDs and times itself, and the route extracts the keys and chooses the headers to keep.
 */
export function event(content: Content, fields: Partial<Omit<TestEvent, keyof Payload>> = {}): TestEvent {
  const payload = toPayload(content);
  return Object.assign(payload, {
    id: "evt_0000000000007000800000000000000a",
    tenant: "test",
    route: "",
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

/** A run that has not succeeded, as an operator would see it. */
export class RunFailure extends Error {
  /** Such as `rejected`, `invalid_input`, `exception` or `cancelled`. A real host would run the flow again after `retry`. */
  readonly class: string;

  /** @internal */
  constructor(failure: { class: string; message: string }) {
    super(failure.message);
    this.class = failure.class;
  }
}

let hostCount = 0;

/**
 * Runs the built pack for one tenant, under its manifest's limits and the host's own rules, with stubs in place of APIs
 * and a simulated clock. It keeps state, records, timers and signals between flows, and runs their children.
 *
 * Its destinations have the default settings and no credentials. It does not run a failed flow again.
 */
export class TestHost<State = unknown> {
  readonly #id = hostCount++;
  /** What has not been sent to the host yet. */
  readonly #commands: object[] = [];
  /** The runs of timers whose outcomes the test has been given. */
  readonly #seenTimers = new Set<number>();
  #report?: Report;
  #sourceKey?: string | null;

  /** `settings` override those of the manifest. */
  constructor(settings: Record<string, string> = {}) {
    if (!connection.call) throw new Error("the test host works only under `forebay pack test`");
    for (const [name, value] of Object.entries(settings)) {
      if (typeof value !== "string") throw new TypeError(`the setting \`${name}\` must be a string`);
      this.#commands.push({ setting: { name, value } });
    }
  }

  /**
   * Has the host carry out all commands so far, and then these.
   *
   * @internal
   */
  report(...commands: object[]): Report {
    this.#commands.push(...commands);
    if (this.#report && this.#commands.length === 0) return this.#report;
    this.#report = undefined;
    const report = connection.call!({ host: this.#id, commands: this.#commands.splice(0) });
    if ("error" in report) throw new Error(report.error);
    return (this.#report = report);
  }

  /** Every attempt of a request so far, and the batch reads. */
  get requests(): TestRequest[] {
    return this.report().requests.map(readRequest);
  }

  /** Every run so far, including children and those of timers. */
  get runs(): TestRun[] {
    return this.report().runs.map((_, index) => new TestRun(this, index));
  }

  /** The signals that have arrived, and that no wait has consumed. */
  get signals(): { name: string; key: string }[] {
    return this.report().signals;
  }

  /** The values of the records of the tenant and its connections named `default`, by key. */
  get records(): Map<string, unknown> {
    return new Map(this.report().records.map(([key, value]) => [key, readJson(value)]));
  }

  /** Returns the values of the records of the connection with this ID, by key. */
  recordsOf(id: string): Map<string, unknown> {
    return new Map(this.report().connection_records[id]?.map(([key, value]) => [key, readJson(value)]));
  }

  /** The number of responses that are left. Unlike in a fixture, they are no error. */
  get unusedResponses(): number {
    return this.report().unused_responses;
  }

  /** The simulated time that has passed. */
  get elapsedMs(): number {
    return this.report().now - START;
  }

  /**
   * Gives the tenant these connections to `app`, with the IDs `APP.1`, `APP.2` and so on.
   *
   * Otherwise it has one named `default` to each app in `pack.toml`. A destination uses the app of its own name.
   */
  connections(app: string, names: string[]): this {
    this.#commands.push({ connections: { app, names } });
    return this;
  }

  /** Creates or replaces a record of the tenant, or of a connection. */
  putRecord(key: Key, value: unknown, options: { connection?: string } = {}): this {
    const json = decode(encodeJson(value, "record"));
    this.#commands.push({ record: { key: toKey(key), json, connection: options.connection } });
    return this;
  }

  /**
   * Queues a status for the next attempt to a destination or a reader, or to a URL that starts with `to`. An error such
   * as `uncertain` ends the step instead. With `flow:NAME`, the body is the result of a child, which then does not run.
   *
   * If the host retries the status, or `delayMs` exceeds the request's timeout, the next attempt needs another response.
   * An attempt that finds none never ends.
   */
  respond(to: string, status: number | HostErrorKind, options: Delayed = {}): this {
    const result = typeof status === "number" ? { status } : { error: status.replace("-", "_") };
    const after = `${toWholeMillis(options.delayMs ?? 0)}ms`;
    this.#commands.push({ respond: { to, response: { ...result, ...describe(toPayload(options)), after } } });
    return this;
  }

  /** Sends a signal, now or after `delayMs`. */
  signal(name: string, key: Key, options: Delayed = {}): this {
    return this.#play({ signal: name, key: toKey(key), ...describe(toPayload(options)) }, options.delayMs);
  }

  /** Makes the request to a URL from `ctx.callback`, now or after `delayMs`. Throws if the URL is unknown or used. */
  callback(url: string, options: Delayed = {}): this {
    const callback = this.report().callbacks.indexOf(url) + 1;
    if (callback === 0) throw new Error(`no flow has created the callback URL ${url}`);
    this.#play({ callback, ...describe(toPayload(options)) }, options.delayMs).report();
    return this;
  }

  /** Returns the state of a source, which defaults to that of the latest event passed to this host. */
  state(sourceKey = this.#sourceKey): State | undefined {
    const found = this.report().states.find(([key]) => key === sourceKey);
    return found && readJson(found[1]);
  }

  /**
   * Runs a flow and its successors to the end, and advances the clock for that. For a batched webhook, it runs all of
   * its events and returns the last output. Rejects with a {@link RunFailure} if one of these runs or a timer
   * fails, or with an error if the flow is stuck.
   */
  async flow(event: TestEvent): Promise<Output> {
    let output: Output = { ignored: true, messages: [], timers: new Map() };
    for (const run of this.#admit(event)) {
      const next = await run.finish();
      if (output.ignored || !next.note?.startsWith("collected by ")) output = next;
    }
    this.#takeTimers((run) => run.status === "failed");
    return output;
  }

  /** Runs a flow as far as it gets without advancing the clock. */
  async begin(event: TestEvent): Promise<TestRun> {
    const [run] = this.#admit(event);
    if (!run) throw new Error("the event has started no run: use `flow` for a route that sends signals");
    return run;
  }

  /**
   * Advances the clock and runs whatever becomes due. Returns the outputs of the timers that have run since its last
   * call, and rejects if one of those fails.
   */
  async advance(milliseconds: number): Promise<Output[]> {
    this.report({ advance: toWholeMillis(milliseconds) });
    return this.#takeTimers((run) => run.hasEnded);
  }

  /** Returns the outputs of the wanted runs of timers, or throws the first failure. Each run is reported only once. */
  #takeTimers(isWanted: (run: TestRun) => boolean): Output[] {
    const outputs = [];
    for (const [index, run] of this.runs.entries()) {
      if (!this.report().runs[index].is_timer || !isWanted(run) || this.#seenTimers.has(index)) continue;
      this.#seenTimers.add(index);
      if (run.error) throw run.error;
      outputs.push(run.output!);
    }
    return outputs;
  }

  #play(entry: object, delayMs?: number): this {
    this.#commands.push({ after: [toWholeMillis(delayMs ?? 0), { play: entry }] });
    return this;
  }

  /** Delivers an event, and returns the runs that it creates: several for a batched webhook, and none for a signal. */
  #admit(event: TestEvent): TestRun[] {
    const { trigger, route, sourceKey: source } = event;
    if (trigger === "timer") throw new Error("to run a timer, have a flow set it and call `advance`");
    const query = event.header("forebay-query");
    const content = { source, connection: event.connection, query, ...describeRules(event), ...describe(event) };
    if (trigger === "schedule") this.#play({ schedule: route, connection: event.connection });
    else this.#play(trigger === "start" ? { flow: route, ...content } : { route: route || undefined, ...content });
    const { runs, submitted } = this.report();
    for (const index of submitted) this.#sourceKey = runs[index].source_key;
    return submitted.map((index) => new TestRun(this, index));
  }
}

/**
 * Describes headers and a body in the format of fixtures. Those are the files of inputs for `forebay pack test`. They
 * have a field of their own for the query, which an event has in the header `forebay-query`.
 */
function describe(payload: Payload) {
  const names = payload.headers.map(({ name }) => name).filter((name) => name !== "forebay-query");
  const headers = Object.fromEntries(names.map((name) => [name, payload.headerValues(name)]));
  return { headers, body_base64: toBase64(payload.body) };
}

/** A run in a {@link TestHost}. Its properties are always current. */
export class TestRun {
  readonly #host: TestHost;
  readonly #index: number;

  /** @internal */
  constructor(host: TestHost, index: number) {
    this.#host = host;
    this.#index = index;
  }

  get #run() {
    return this.#host.report().runs[this.#index];
  }

  /** The ID that an application would hold. A successor has that of its predecessor. */
  get id(): string {
    return this.#run.id;
  }

  /** The route of its event, or the name of its schedule or flow. */
  get route(): string {
    return this.#run.route;
  }

  /** The ID of the connection that it belongs to, if any. */
  get connection(): string | null {
    return this.#run.connection;
  }

  get status(): RunStatus {
    return this.#run.status;
  }

  get hasEnded(): boolean {
    return this.status !== "queued" && this.status !== "waiting";
  }

  /** Set once the flow has returned. */
  get output(): Output | undefined {
    return this.#run.output ? readOutput(this.#run.output) : undefined;
  }

  /** Set once the run has failed or been cancelled. */
  get error(): RunFailure | undefined {
    return this.#run.failure ? new RunFailure(this.#run.failure) : undefined;
  }

  /** The kind of each of its steps, such as `request` or `sleep`. */
  get steps(): string[] {
    return this.#run.steps.map(({ kind }) => kind);
  }

  /** The answer that the flow has given with `ctx.respond`. */
  get response(): HttpResponse | undefined {
    const step = this.#run.steps.find(({ status }) => status);
    return step && Object.assign(readPayload(step), { status: step.status! });
  }

  /** The URLs that the flow has created with `ctx.callback`. */
  get callbacks(): string[] {
    return this.#run.steps.flatMap(({ kind, key }) => (kind === "callback" && key ? [key] : []));
  }

  /** The runs that the flow has started. */
  get children(): TestRun[] {
    return this.#run.children.map((index) => new TestRun(this.#host, index));
  }

  /** The run that this one has continued as. */
  get successor(): TestRun | undefined {
    return this.#run.successor === null ? undefined : new TestRun(this.#host, this.#run.successor);
  }

  /** The tags that its flow has added. */
  get tags(): Set<string> {
    return new Set(this.#run.tags);
  }

  /** What its flow or a successor has last set with `ctx.progress`, or else what it has inherited. */
  get progress(): unknown {
    const { progress } = this.#last.#run;
    return progress === null ? undefined : readJson(progress);
  }

  /** What its flow and its successors have added to the feed with `ctx.emit`, in order. */
  get emitted(): { name: string; value: unknown }[] {
    const emitted = [];
    for (let run: TestRun | undefined = this; run; run = run.successor) {
      for (const [name, value] of run.#run.emitted) emitted.push({ name, value: readJson(value) });
    }
    return emitted;
  }

  /** Its latest successor, or itself. */
  get #last(): TestRun {
    let last: TestRun = this;
    while (last.successor) last = last.successor;
    return last;
  }

  /** The lines that its flow has logged. */
  get log(): { level: string; message: string }[] {
    return this.#run.log.map(([level, message]) => ({ level, message }));
  }

  /** Advances the clock until the run and its successors have ended. Rejects unless they succeed. */
  async finish(): Promise<Output> {
    if (!this.hasEnded || this.successor) this.#host.report({ finish: [this.#index] });
    const last = this.#last;
    if (last.error) throw last.error;
    return last.output!;
  }

  /** Cancels the run and its children. Unless `force` is set, they can compensate. */
  cancel({ force = false } = {}): this {
    this.#host.report({ after: [0, { cancel: { run: this.#index, force } }] });
    return this;
  }
}
