// A test guest for `make campaign NAME=soak`. It reports its runs as `tests/packs/ledger` does, so one checker verifies
// both.
//
// Some operations first use a further feature, and verify the result. If it is wrong, the run fails without a report,
// and the checker finds the operation lost.
import { type Context, Failure, connector, days, isCancelled } from "forebay-sdk";

/** The body of a webhook, or the payload of a timer. */
interface Input {
  stream: string;
  seq: number;
  feature?: string;
  /** Unix time in milliseconds, until which the flow sleeps or takes signals. */
  due?: number | null;
  takes_signals?: boolean;
  stages?: ("single" | "join" | "race" | "children")[];
  timer?: { name: string; due: number | null } | null;
}

/** The number of a step, and the response to it. */
type Answer = [number, number];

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
    const isRight = keysOf(seq).every((key) => ctx.record("squares", key) === key * key);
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
    step: (ctx) => post(ctx.event.json()),
    cancellable: awaitCancellation,
    connect: async (ctx) => ({ account: await checkAccount(ctx) }),
    disconnect: checkAccount,
  },
});

async function record(ctx: Context<number>, { stream, seq, due, takes_signals, stages = [], timer }: Input) {
  if (due && takes_signals) await reportSignals(ctx, new Date(due));
  else if (due) await ctx.sleep(new Date(due));

  const answers: Answer[] = [];
  let started = 0;
  async function call(stage: string): Promise<Answer> {
    const step = started++;
    const request = { stream, seq, cause: { step }, answers };
    return [step, await (stage === "children" ? ctx.call<number>("step", request) : post(request))];
  }
  const keep = (answer: Answer) => answers.push(answer);
  for (const stage of stages) {
    if (stage === "single") keep(await call(stage));
    else if (stage === "race") keep(await Promise.race([call(stage), call(stage)]));
    else await Promise.all([call(stage).then(keep), call(stage).then(keep)]);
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

async function post(request: unknown): Promise<number> {
  const response = await fetch("https://api.example/step", { method: "POST", body: JSON.stringify(request) });
  return Number(await response.text());
}

/** Makes a step, and undoes it when the run is cancelled. `step` is 0 for the parent, and 1 for its child. */
async function awaitCancellation(ctx: Context<number>) {
  const { stream, seq, step = 0 } = ctx.event.json<Input & { step?: number }>();
  const api = ctx.destination("api");
  const send = (cause: string) => api.post("/step", { json: { stream, seq, cause: { [cause]: step } } });
  try {
    await send("step");
    await (step === 0 ? ctx.call("cancellable", { stream, seq, step: 1 }) : ctx.sleep(days(30)));
  } catch (error) {
    if (isCancelled(error)) await send("undo");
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
