// A test guest for `make campaign NAME=soak`. It reports its runs as `tests/packs/ledger` does, so one checker verifies
// both.
//
// Some operations first use a further feature, and verify the result. If it is wrong, the run fails without a report,
// and the checker finds the operation lost.
import { type Context, Failure, StepError, connector, days, isCancelled } from "forebay-sdk";

/** The body of a webhook, the payload of a timer, or the input of a successor. */
interface Input {
  stream: string;
  seq: number;
  feature?: string;
  /** Unix time in milliseconds, until which the flow sleeps or takes signals. */
  due?: number | null;
  takes_signals?: boolean;
  stages?: ("single" | "join" | "race" | "abort" | "timeout" | "children" | "increments" | "continue")[];
  timeout_ms?: number | null;
  timer?: { name: string; due: number | null } | null;
  /** The number of steps of the run's predecessors, and the responses that they have seen. */
  inherited?: [number, Answer[]];
}

/** The number of a step, and the response to it. */
type Answer = [number, number];

/** Takes the place of the response to a request that has timed out. */
const TIMED_OUT = 0;
/** The timeout of a request that the receiver holds back. */
const SHORT_TIMEOUT_MS = 200;
/** The tenant whose ticks are reported. The schedule also runs for the tenants of the app. */
const TENANT = "demo";
const CAUSES = { webhook: "request", start: "request", timer: "timer", schedule: "tick" };

const features: Record<string, (ctx: Context<number>, input: Input) => unknown> = {
  answer: (ctx, { stream, seq }) => ctx.respond({ json: { stream, seq } }),
  async blob() {
    const file = await fetch("https://files.example/download");
    const copy = await fetch("https://files.example/upload", { method: "PUT", body: await file.blob() });
    verify(copy.ok, "the copy of the file differs");
  },
  read(ctx, { seq }) {
    const isRight = keysOf(seq).every((key) => ctx.reading("squares", key) === key * key);
    verify(isRight, "a record is wrong");
  },
  authorized: checkAccount,
  app: checkAccount,
};

export default connector<number>({
  prepare({ event }) {
    const { feature, seq } = event.json<Input>();
    return { squares: feature === "read" ? keysOf(seq) : [] };
  },
  encodeRead: (_reader, keys) => ({ method: "POST", path: "/squares", json: keys.map(Number) }),
  decodeRead: (_reader, _keys, response) => response.json<[number, number][]>(),

  async run(ctx) {
    if (ctx.event.trigger === "schedule") {
      const { schedule, tick } = ctx.event.json<{ schedule: string; tick: number }>();
      return ctx.event.tenant === TENANT ? record(ctx, { stream: schedule, seq: tick }) : undefined;
    }
    const input = ctx.event.json<Input>();
    await features[input.feature ?? ""]?.(ctx, input);
    await record(ctx, input);
  },
  flows: {
    step: (ctx) => post("step", ctx.event.json()),
    resume: (ctx) => record(ctx, ctx.event.json<Input>()),
    relay: (ctx) => ctx.continueAs(...ctx.event.json<[string, unknown]>()),
    increment,
    cancellable: awaitCancellation,
    connect: checkAccount,
    disconnect: checkAccount,
  },
});

async function record(ctx: Context<number>, input: Input) {
  const { stream, seq, due, takes_signals, stages = [], timeout_ms, timer } = input;
  if (due && takes_signals) await reportSignals(ctx, new Date(due));
  else if (due) await ctx.sleep(new Date(due));

  let [started, answers] = input.inherited ?? [0, []];
  async function call(send: (body: unknown, step: number) => Promise<number>): Promise<Answer> {
    const step = started++;
    return [step, await send({ stream, seq, cause: { step }, answers }, step)];
  }
  const request = (path: string, signal?: AbortSignal) => call((body) => post(path, body, signal));
  const patient = () => request("step", timeout_ms ? AbortSignal.timeout(timeout_ms) : undefined);
  const child = () =>
    call((body, step) => (step % 2 ? ctx.call("relay", ["relay", ["step", body]]) : ctx.call("step", body)));
  const keep = (answer: Answer) => answers.push(answer);
  for (const [index, stage] of stages.entries()) {
    if (stage === "single") keep(await patient());
    else if (stage === "join") await Promise.all([patient().then(keep), patient().then(keep)]);
    else if (stage === "race") keep(await Promise.race([request("step"), request("step")]));
    else if (stage === "timeout") keep(await request("hang", AbortSignal.timeout(SHORT_TIMEOUT_MS)));
    else if (stage === "children") await Promise.all([child().then(keep), child().then(keep)]);
    else if (stage === "increments") await Promise.all([ctx.call("increment", 0), ctx.call("increment", 1)]);
    else if (stage === "abort") {
      const controller = new AbortController();
      keep(await Promise.race([request("step", controller.signal), request("hang", controller.signal)]));
      controller.abort();
    } else {
      const rest = { stream, seq, stages: stages.slice(index + 1), timeout_ms, timer, inherited: [started, answers] };
      return ctx.continueAs("resume", rest);
    }
  }

  if (timer?.due) ctx.setTimer(timer.name, new Date(timer.due), { stream, seq });
  else if (timer) ctx.cancelTimer(timer.name);
  const count = (ctx.state() ?? 0) + 1;
  ctx.setState(count);
  ctx.send("ordered", { json: { stream, seq, cause: CAUSES[ctx.event.trigger], count, answers }, orderingKey: stream });
}

async function reportSignals(ctx: Context<number>, timeout: Date) {
  for (;;) {
    const signal = await ctx.waitFor("entry", "signal", { timeout });
    if (!signal) return;
    const { stream, seq } = signal.json<Input>();
    ctx.send("ordered", { json: { stream, seq }, orderingKey: stream });
  }
}

async function post(path: string, body: unknown, signal?: AbortSignal): Promise<number> {
  try {
    const response = await fetch(`https://api.example/${path}`, { method: "POST", body: JSON.stringify(body), signal });
    return Number(await response.text());
  } catch (error) {
    if (error instanceof DOMException && error.name === "TimeoutError") return TIMED_OUT;
    throw error;
  }
}

/** Increments the tenant's counter, and reports its new value. */
async function increment(ctx: Context<number>): Promise<void> {
  const stream = `ts-counter-${ctx.event.tenant}`;
  const { value = 0, version = 0 } = (await ctx.records.get<number>(stream)) ?? {};
  try {
    await ctx.records.put(stream, value + 1, { version });
  } catch (error) {
    if (error instanceof StepError && error.code === "conflict") return increment(ctx);
    throw error;
  }
  ctx.send("ordered", { json: { stream, seq: value + 1, cause: "increment" }, orderingKey: stream });
}

/**
 * Makes a step, and undoes it when the run is cancelled. `step` is 0 for the parent, and 1 for its child. Both also
 * keep trying step 2, which must be refused.
 */
async function awaitCancellation(ctx: Context<number>) {
  const { stream, seq, step = 0 } = ctx.event.json<Input & { step?: number }>();
  const send = (cause: unknown) => ctx.destination("api").post("/step", { json: { stream, seq, cause } });
  const persist = () => send({ step: 2 }).catch(() => {});
  try {
    await send({ step });
    await (step === 0 ? ctx.call("relay", ["cancellable", { stream, seq, step: 1 }]) : ctx.sleep(days(30)));
  } catch (error) {
    if (!isCancelled(error)) throw error;
    await persist();
    await Promise.all([ctx.compensate(() => send({ undo: step })), persist()]);
    await persist();
    throw error;
  }
}

/** Verifies that requests carry the token of the tenant's own account, which has the tenant's name. */
async function checkAccount(ctx: Context<number>): Promise<string> {
  const account = (await ctx.destination("crm").get("/me")).text();
  verify(account === ctx.event.tenant, "the token belongs to another account");
  return account;
}

function keysOf(seq: number): number[] {
  return [seq, seq + 1, seq + 2];
}

function verify(condition: boolean, problem: string) {
  if (!condition) throw Failure.reject(problem);
}
