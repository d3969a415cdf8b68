// A test guest that performs the operations listed in the event. Its note is the JSON array of their results.
//
// `tests/packs/scripted/src/lib.rs` describes the format. There is one difference: a branch that loses a race is
// withdrawn only if it is a single sleep or wait. Any other goes on, as promises do.
import type { Callback, Context, Signal, StoredRecord } from "forebay-sdk";
import { Failure, StepError, config, connector } from "forebay-sdk";

interface Call {
  to?: string;
  method?: string;
  path?: string;
  headers?: Record<string, string>;
  body?: string;
  report_uncertain?: boolean;
  timeout_ms?: number;
  attempts?: number;
  retry_time_ms?: number;
  allow?: number[];
  /** This and `query` are missing in `scripted`. */
  form?: object;
  query?: object;
  retry_on?: string;
  retry_ms?: number;
}

interface Wait {
  timeout_ms?: number;
  header?: string;
}

interface Child {
  flow?: string;
  ops?: Op[];
  source_key?: string;
  collect?: { max_wait_ms: number; max_events: number };
  when_running?: "replace";
}

/** The name of an operation, or an object with the name as its only key. A branch may also be a bare `Call`. */
type Op = string | object;

/** The state of one run. */
interface Run {
  ctx: Context;
  result?: unknown;
  callback?: Callback;
  /** Those of the records that the run has read. */
  versions?: Map<string, number>;
  /** Set while a failure propagates from a `try`. */
  isFailing?: boolean;
}

interface Scope {
  run: Run;
  ctx: Context;
  results: string[];
  isWithinTry: boolean;
  /** Set within a `timeout`. */
  signal?: AbortSignal;
}

/** Each operation adds its results to the scope. A step does so with `then`, so that a race can withdraw it. */
const operations: Record<string, (scope: Scope, argument: any) => unknown> = {
  seq: sequence,
  async join(scope, branches: Op[]) {
    scope.results.push(...(await Promise.all(branches.map((op) => branch(scope, op)))).flat());
  },
  async race(scope, branches: Op[]) {
    scope.results.push(...(await Promise.race(branches.map((op) => branch(scope, op)))));
  },
  async pool(scope, { width, calls }: { width: number; calls: Op[] }) {
    const completed: string[] = [];
    await pool(width, calls.length, (index) => branch(scope, calls[index]).then((own) => completed.push(...own)));
    scope.results.push(...completed);
  },
  async repeat(scope, { times, width = 1, op }: { times: number; width?: number; op: Op }) {
    const template = JSON.stringify(op);
    let succeeded = 0;
    const count = (own: string[]) => own.some((result) => result.startsWith("error")) || succeeded++;
    const repetition = (index: number): Op => JSON.parse(template.replaceAll("{index}", `${index}`));
    await pool(width, times, (index) => branch(scope, repetition(index)).then(count));
    scope.results.push(`${succeeded}`);
  },
  async try(scope, { ops, catch: handler = [], recover }: { ops: Op[]; catch?: Op[]; recover?: boolean }) {
    try {
      await sequence({ ...scope, isWithinTry: true }, ops);
    } catch (error) {
      if (!(error instanceof StepError)) throw error;
      scope.results.push(describeError(error));
      scope.run.isFailing = false;
      await sequence(scope, handler);
      if (recover) return;
      scope.run.isFailing = true;
      throw error;
    }
  },
  async timeout(scope, { ms, ops }: { ms: number; ops: Op[] }) {
    const controller = new AbortController();
    const { signal } = controller;
    const timer = setTimeout(() => controller.abort(), ms);
    const elapsed = new Promise((resolve) => (signal.onabort = resolve));
    await Promise.race([elapsed, sequence({ ...scope, signal }, ops)]).finally(() => clearTimeout(timer));
    if (signal.aborted) scope.results.push("elapsed");
  },
  compensate: (scope, ops: Op[]) => scope.ctx.compensate(() => sequence(scope, ops)),
  call: (scope, call: Call) => send(scope, call).then((result) => scope.results.push(result)),
  sleep: ({ ctx, results }, ms: number) => ctx.sleep(ms).then(() => results.push("slept")),
  sleep_until: ({ ctx, results }, ms: number) => ctx.sleep(new Date(ms)).then(() => results.push("slept")),
  wait: (scope, wait: Wait & { name: string; key: string }) =>
    receive(scope, scope.ctx.waitFor(wait.name, wait.key, { timeout: wait.timeout_ms }), wait),
  callback: ({ ctx, run, results }) =>
    ctx.callback().then((created) => results.push(`url ${(run.callback = created).url}`)),
  wait_callback(scope, wait: Wait) {
    if (!scope.run.callback) throw Failure.invalidInput("`wait_callback` must follow `callback`");
    return receive(scope, scope.run.callback.wait({ timeout: wait.timeout_ms }), wait);
  },
  signal: ({ ctx, results }, { name, key, body }) => ctx.signal(name, key, body).then(() => results.push("sent")),
  start: ({ ctx, results }, child: Child) =>
    ctx.start(...childArguments(ctx, child)).then((id) => results.push(`started ${id}`)),
  child: ({ ctx, results }, child: Child) =>
    ctx.call(...childArguments(ctx, child)).then((result = null) => results.push(`result ${JSON.stringify(result)}`)),
  continue: ({ ctx }, child: Child) => ctx.continueAs(child.flow ?? "child", childArguments(ctx, child)[1]),
  get_records: (scope, keys: string[]) =>
    scope.ctx.records.getMany(keys).then((records) => addRecords(scope, [...records.values()])),
  async list_records(scope, options) {
    const { records, next } = await scope.ctx.records.list(options);
    addRecords(scope, records);
    if (next) scope.results.push(`next ${next}`);
  },
  write_records({ ctx, run, results }, writes: { key: string; value?: unknown; if_unchanged?: boolean }[]) {
    const changes = writes.map(({ key, value, if_unchanged }) => {
      const version = if_unchanged ? (run.versions?.get(key) ?? 0) : undefined;
      return value == null ? { key, version, delete: true as const } : { key, version, value };
    });
    return ctx.records.write(changes).then(() => results.push("written"));
  },
  events: ({ ctx, results }) =>
    results.push(`events ${ctx.events.map((event) => `${event.json<{ n?: number }>().n ?? null}`).join(" ")}`),
  now: ({ results }) => results.push(`now ${Date.now()}`),
  respond({ ctx, results }, { status, headers, body = "", detached }) {
    const stored = ctx.respond({ status, headers, body: body.replaceAll("{last}", () => lastBody(results)) });
    return detached ? results.push("responded") : stored.then(() => results.push("responded"));
  },
  result: ({ run }, value) => void (run.result = value),
  return_results: ({ run, results }) => void (run.result = [...results]),
  async forever(scope, call: Call) {
    for (;;) await perform({ ...scope, results: scope.results.slice(-1) }, { call });
  },
  async loop(scope, { steps, calls }: { steps: number; calls: Call[] }) {
    let succeeded = 0;
    for (; succeeded < steps; succeeded++) {
      const call = calls[succeeded % calls.length];
      const [result] = await branch(scope, { ...call, path: `${call.path}/${succeeded}/ok` });
      if (!result.startsWith("200")) break;
    }
    scope.results.push(`${succeeded}`);
  },
  get_state: ({ ctx, results }) => results.push(state(ctx)),
  set_state: ({ ctx }, text: string) => ctx.setState(text),
  increment({ ctx, results }) {
    ctx.setState(`${(Number(state(ctx)) || 0) + 1}`);
    results.push(state(ctx));
  },
  delete_state: ({ ctx }) => ctx.deleteState(),
  set_timer: ({ ctx }, { name, ms, ops }) => ctx.setTimer(name, ms, { ops }),
  cancel_timer: ({ ctx }, name: string) => ctx.cancelTimer(name),
  emit: ({ ctx, results }, destination: string) => ctx.send(destination, { json: results }),
  tag: ({ ctx }, tag: string) => ctx.tag(tag),
  progress: ({ ctx }, value) => ctx.progress(value),
  feed: ({ ctx }, [name, value]: [string, unknown]) => ctx.emit(name, value),
  log: (_, line: string) => console.info(line),
  reject_unless(_, value: string) {
    if (config.get("value") !== value) throw Failure.reject("scripted rejection");
  },
  retry_until({ ctx }, attempt: number) {
    if (ctx.event.attempt < attempt) throw Failure.retry("scripted retry");
  },
};

async function runScript(ctx: Context): Promise<unknown> {
  const script = ctx.event.trigger === "schedule" ? JSON.parse(config.get("on_tick") ?? "") : ctx.event.json();
  const scope: Scope = { run: { ctx }, ctx, results: [], isWithinTry: false };
  await sequence(scope, script.ops);
  ctx.note(JSON.stringify(scope.results));
  return scope.run.result;
}

export default connector({ run: runScript, flows: { child: runScript } });

async function sequence(scope: Scope, ops: Op[]): Promise<void> {
  // Awaiting an operation that is not a step would let other branches go first, unlike in Rust.
  for (const op of ops) {
    scope.signal?.throwIfAborted();
    const pending = perform(scope, op);
    if (pending) await pending;
  }
}

/** Turns the failure of a step into a result, unless it is to propagate. */
function perform(scope: Scope, op: Op): Promise<unknown> | undefined {
  const [name, argument] = typeof op === "string" ? [op] : (Object.entries(op)[0] ?? []);
  const outcome = name! in operations ? operations[name!](scope, argument) : operations.call(scope, op);
  return (outcome as Promise<unknown> | undefined)?.catch?.((error) => {
    if (!(error instanceof StepError) || scope.isWithinTry || scope.run.isFailing) throw error;
    scope.results.push(describeError(error));
  });
}

/** Returns the results of a branch. */
function branch(scope: Scope, op: Op): Promise<string[]> {
  const results = [scope.results.at(-1) ?? ""];
  return (perform({ ...scope, results }, op) ?? Promise.resolve()).then(() => results.slice(1));
}

function pool(width: number, count: number, task: (index: number) => Promise<unknown>): Promise<unknown> {
  let next = 0;
  const work = async () => {
    while (next < count) await task(next++);
  };
  return Promise.all(Array.from({ length: width }, work));
}

/** Returns `STATUS BODY`. */
async function send({ ctx, run, results, signal }: Scope, call: Call): Promise<string> {
  const placeholders: Record<string, () => unknown> = {
    attempt: () => ctx.event.attempt,
    random: Math.random,
    now: Date.now,
    last: () => lastBody(results),
    state: () => state(ctx),
    setting: () => config.get("value") ?? "",
  };
  const path = (call.path ?? "").replace(/\{(\w+)\}/g, (text, name) => `${placeholders[name]?.() ?? text}`);
  const request = ctx.destination(call.to ?? "api").request(call.method ?? "GET", path, {
    headers: call.body === undefined ? call.headers : { ...call.headers, "content-type": "text/plain" },
    body: call.body?.replaceAll("{callback}", run.callback?.url ?? ""),
    form: call.form,
    query: call.query,
    reportUncertain: call.report_uncertain,
    timeout: call.timeout_ms,
    attempts: call.attempts,
    retryTime: call.retry_time_ms,
    allow: call.allow,
    signal,
  });
  let response;
  try {
    response = await request;
  } catch (error) {
    if (!(error instanceof StepError && error.response)) throw error;
    response = error.response;
  }
  const body = response.text();
  if (call.retry_on && body.includes(call.retry_on)) {
    throw Failure.retryRequest("scripted step retry", { response, delayMs: call.retry_ms ?? 0 });
  }
  return `${response.status} ${body}`;
}

function receive({ results }: Scope, wait: Promise<Signal | undefined>, { header }: Wait): Promise<unknown> {
  const describe = (signal: Signal) => `signal ${header ? (signal.header(header) ?? "") : signal.text()}`;
  return wait.then((signal) => results.push(signal ? describe(signal) : "timeout"));
}

function addRecords({ run, results }: Scope, records: StoredRecord[]): void {
  for (const { key, version } of records) (run.versions ??= new Map()).set(key, version);
  results.push(["records", ...records.map(({ key, value }) => `${key}=${JSON.stringify(value)}`)].join(" "));
}

function childArguments(ctx: Context, { flow = "child", ops, source_key, collect: batch, when_running }: Child) {
  const collect = batch && { maxWait: batch.max_wait_ms, maxEvents: batch.max_events };
  return [flow, ops ? { ops } : ctx.event.json(), { sourceKey: source_key, collect, whenRunning: when_running }] as const;
}

const describeError = ({ code }: StepError) => `error ${String(code).replace("-", "_")}`;
const lastBody = (results: string[]) => / (.*)/s.exec(results.at(-1) ?? "")?.[1] ?? "";
const state = (ctx: Context) => (ctx.state() as string | undefined) ?? "";
