// Exercises the TypeScript runtime. The event's `case` header selects a function, whose result becomes the note.
import { type Context, Failure, config, connector, stringifyJson } from "forebay-sdk";
import shout from "shout";

const built = `${Date.now()} ${Math.random() < 1} ${new TextDecoder().decode(new TextEncoder().encode("ü"))}`;

const cases: Record<string, (ctx: Context) => unknown> = {
  async throws(ctx) {
    await null;
    return ctx.event.json<{ a: { b: 1 } }>().a.b;
  },
  async steps(ctx) {
    const api = ctx.destination("sink");
    async function* pages(name: string) {
      const first = await api.get(`/${name}`);
      if (first.text() === "busy") throw Failure.retryRequest("busy", { response: first, delayMs: 5 });
      yield (await api.post(`/${first.text()}/${Date.now()}`, { json: Math.random() })).text();
    }
    return Promise.all(new Set(["a", "b"].map((name) => Array.fromAsync(pages(name)))));
  },
  async promises() {
    const [rejected] = await Promise.allSettled([Promise.reject(1).finally(() => 2)]);
    return [rejected.status, await Promise.any([Promise.reject(3), 4]), await Promise.reject(5).catch((n) => n)];
  },
  globals(ctx) {
    console.log("hello", { to: "log" });
    const [now, text] = [new Date(), new TextDecoder().decode(ctx.event.body)];
    return [built, now.toISOString(), now.getHours(), config.get("value"), shout(text)];
  },
  effects(ctx) {
    ctx.setState([ctx.state(), ctx.timer, ctx.reading("records", "a")]);
    ctx.setTimer("a", new Date(5), "é");
    ctx.cancelTimer("b");
    ctx.send("sink", { form: { a: "b c" }, due: 7 });
  },
  async race(ctx) {
    const get = (path: string) => ctx.destination("sink").get(path);
    const winner = await Promise[ctx.event.text() as "race"]([get("/slow"), get("/fails"), get("/fast")]);
    get("/unawaited").then((response) => ctx.setState(response.text()));
    return winner.text();
  },
  async pool(ctx) {
    const queue = ["a", "b", "c", "d"];
    const done: string[] = [];
    const work = async () => {
      for (let item; (item = queue.shift()); done.push(item)) await ctx.destination("sink").get(`/${item}`);
    };
    await Promise.all([work(), work()]);
    return done;
  },
  async sequence(ctx) {
    for (;;) (await ctx.destination("sink").post("", { json: { step: true } })).json();
  },
  async loser(ctx) {
    const wait = ctx.waitFor("x", "k", { timeout: 60_000 });
    await Promise.race([wait.then(() => "won"), ctx.sleep(5)]);
    await ctx.destination("sink").get("");
    return (await wait)?.text();
  },
  fanOut: (ctx) => Promise.all(Array.from({ length: 500 }, (_, index) => ctx.call("child", { index }))),
  async order() {
    const order: unknown[] = [];
    class Lazy extends Promise<string> {
      then = (resolve?: any) => resolve("lazy");
    }
    const record = async (value: unknown) => order.push(await value);
    const tasks = [new Lazy(() => {}), Promise.resolve(1).then((n) => n + 1), 3, Promise.resolve(4)].map(record);
    queueMicrotask(() => order.push(5));
    await Promise.all(tasks);
    return order;
  },
  length: (ctx) => ctx.event.text().length,
  random: () => seed,
  unawaited: () => void Promise.reject(Failure.reject("lost")),
  stuck: () => new Promise(() => {}),
  async fetch(ctx) {
    const { id } = ctx.event.json<{ id: bigint }>();
    const controller = new AbortController();
    const timeout = setTimeout(() => controller.abort(), 5_000);
    const init = { method: "POST", body: stringifyJson(id), signal: controller.signal };
    const response = await fetch(`https://SINK.test/v1/${id}`, init);
    clearTimeout(timeout);
    await new Promise((resolve) => setTimeout(resolve, 500));
    const headers = { "content-type": "text/plain; charset=latin1" };
    return [response.status, await response.json(), await new Response(new Uint8Array([0xe9]), { headers }).text()];
  },
  async fetchSequence() {
    const init = { method: "POST", headers: { "content-type": "application/json" } };
    for (;;) await (await fetch("https://sink.test/v1", { ...init, body: JSON.stringify({ step: true }) })).json();
  },
  loop() {
    for (let number = 0; ; ) number = Math.abs(number);
  },
  async allocate() {
    await (async () => new Uint8Array(1 << 27))().catch(() => "the error cannot be caught");
  },
  async exhaust() {
    for (const kept = ((globalThis as any).kept = [] as object[]); ; await 0) kept.push(new Uint8Array(1 << 20));
  },
  // The errors of zod convert to their message alone.
  throwsNameless() {
    throw Object.assign(new Error("[]"), { name: "ZodError", toString: () => "[]" });
  },
  throwsObject() {
    throw { code: 7 };
  },
  throwsWithoutPrototype() {
    throw Object.create(null);
  },
  async throwsDeep(ctx) {
    async function inner() {
      await null;
      return ctx.event.json<{ a: { b: 1 } }>().a.b;
    }
    async function middle() {
      await Promise.all([inner(), unrelated().catch(() => {})]);
    }
    async function unrelated() {
      await Promise.reject(new Error("handled"));
    }
    await middle();
  },
  async overflowsLater() {
    try {
      await Promise.reject(new Error("handled"));
    } catch {}
    const recurse = (): number => recurse() + 1;
    return recurse();
  },
};

// A run must not inherit this from the build.
const seed = Math.random();

export default connector({
  run: async (ctx) => ctx.note(String(await cases[ctx.event.header("case")!](ctx))),
  flows: { child: (ctx) => (ctx.respond(), ctx.event.form()) },
  prepare: () => ({ records: ["a"] }),
  encodeRead: (_, id) => ({ method: "GET", path: "/records", query: { id } }),
  decodeRead: (_, __, response) => Object.entries(response.json<object>()),
});
