import assert from "node:assert/strict";

import { days, hours, isCancelled, seconds } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const API = "https://api.test";
const delay = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const post = (path) => fetch(API + path, { method: "POST" });
const paths = (host) => host.requests.map((request) => request.path).join(" ");
const ignore = () => {};

/** Starts a flow whose requests take 10 ms, cancels it after `afterMs`, and lets `thenMs` pass. */
async function cancel(flow, { afterMs = 0, thenMs = seconds(1), flows, force } = {}) {
  const host = new TestHost({ run: flow, flows });
  for (let count = 0; count < 50; count++) host.respond("api", 200, { delayMs: 10 });
  const run = await host.begin(event({}));
  await host.advance(afterMs);
  run.cancel({ force });
  await host.advance(thenMs);
  return { host, run };
}

test("a loop that catches every error stops sending", async () => {
  const loops = [
    { count: 40, pause: ignore, afterMs: 45 },
    { count: 40, pause: (ctx) => ctx.sleep(hours(1)).catch(ignore), afterMs: hours(4.5) },
    { count: Infinity, pause: () => delay(hours(1)), afterMs: hours(4.5) },
  ];
  for (const { count, pause, afterMs } of loops) {
    const flow = async (ctx) => {
      for (let mail = 0; mail < count; mail++) await post("/mail").catch(ignore).then(() => pause(ctx));
    };
    const { host, run } = await cancel(flow, { afterMs, thenMs: 5 });
    assert.deepEqual([run.status, host.requests.length], ["cancelled", 5]);
  }
});

test("a client's retries fail at once, and the flow can compensate", async () => {
  const client = async (path) => {
    for (let attempt = 0; ; attempt++) {
      try {
        return await post(path).then(() => assert.equal(path, "/undo"));
      } catch (error) {
        if (attempt === 3) throw Object.assign(new Error("connection error"), { detail: error });
      }
      await delay(hours(1));
    }
  };
  const flow = (ctx) =>
    client("/order").catch(async (error) => {
      if (isCancelled(error)) await ctx.compensate(() => client("/undo"));
      throw error;
    });
  // The run is cancelled while the request is in flight, or during the backoff.
  for (const afterMs of [5, 50]) {
    const { host, run } = await cancel(flow, { afterMs });
    assert.deepEqual([run.status, paths(host)], ["cancelled", "/order /undo"]);
  }
});

test("a cancelled run and its child compensate", async () => {
  const book = async (ctx, path) => {
    try {
      await post(path);
      await ctx.sleep(days(1));
    } finally {
      if (ctx.cancelled) await ctx.compensate(() => post(`${path}/undo`));
    }
  };
  const flow = (ctx) => Promise.all([book(ctx, "/a"), book(ctx, "/b"), ctx.call("child")]);
  const { host } = await cancel(flow, { flows: { child: (ctx) => book(ctx, "/c") } });
  assert.equal(paths(host), "/a /b /c /c/undo /a/undo /b/undo");
  assert.deepEqual(host.runs.map((run) => run.status), ["cancelled", "cancelled"]);
});

test("a scope covers its timers, sleeps and inner scopes, and nothing that runs beside or after it", async () => {
  const flow = async (ctx) => {
    await ctx.sleep(days(1)).catch(ignore);
    const scope = ctx.compensate(async () => {
      const start = Date.now();
      await post("/first");
      await delay(100);
      await ctx.compensate(() => post("/inner"));
      await ctx.sleep(100);
      await fetch(`${API}/aborted`, { signal: AbortSignal.timeout(5) }).catch(ignore);
      await post("/last");
      return Date.now() - start;
    });
    for (let mail = 0; mail < 20; mail++) await post("/mail").catch(() => delay(7));
    console.log(await scope);
    await post("/after");
  };
  const { host, run } = await cancel(flow);
  assert.deepEqual([run.status, paths(host), run.log[0].message], ["cancelled", "/first /inner /aborted /last", "235"]);
});

test("code that has awaited a promise of a scope is not protected beyond that scope", async () => {
  for (const shared of [() => post("/login"), () => delay(10), (ctx) => ctx.sleep(10)]) {
    const flow = async (ctx) => {
      let token;
      const scope = ctx.compensate(() => (token = shared(ctx)));
      await delay(0).then(() => token);
      for (let mail = 0; mail < 10; mail++) await post("/mail");
      await scope;
    };
    const { host, run } = await cancel(flow, { afterMs: 25 });
    assert.deepEqual([run.status, paths(host).replace("/login ", "")], ["cancelled", "/mail /mail"]);
  }
});

test("code outside a scope is not protected by awaiting the scope's promises", async () => {
  const mail = () => post("/mail").catch(ignore);
  const listeners = [
    async (shared) => (await shared, mail()),
    (shared) => shared.then(mail),
    (shared) => shared.finally(mail),
    (shared) => Promise.all([shared, 1]).then(() => delay(1)).then(mail),
    (shared) => shared.then(() => (queueMicrotask(mail), process.nextTick(mail))),
    (shared) => shared.then(() => ({ then: (resolve) => resolve(mail()) })),
    (shared) => (async function* () { yield (await shared, mail()); })().next(),
  ];
  for (const listen of listeners) {
    const flow = async (ctx) => {
      await ctx.sleep(days(1)).catch(ignore);
      const { promise, resolve } = Promise.withResolvers();
      listen(promise);
      let login;
      const scope = ctx.compensate(async () => {
        resolve(await (login = post("/login")));
        await post("/undo");
      });
      await delay(1);
      listen(login);
      await scope;
    };
    const { host } = await cancel(flow);
    assert.equal(paths(host), "/login /undo", `${listeners.indexOf(listen)}`);
  }
});

test("a scope stays protected, whatever it awaits", async () => {
  const undo = () => post("/undo");
  const listeners = [
    async (shared) => (await shared, undo()),
    (shared) => shared.then(() => ({ then: (resolve) => resolve(undo()) })),
    (shared) => shared.then(() => new Promise((resolve) => queueMicrotask(() => resolve(undo())))),
    (shared) => shared.then(() => new Promise((resolve) => process.nextTick(() => resolve(undo())))),
    (shared) => (async function* () { yield (await shared, undo()); })().next(),
    async (shared) => { for await (const _ of [shared]) await undo(); },
    (shared) => shared.then(assert.fail).catch(undo),
  ];
  for (const listen of listeners) {
    const flow = async (ctx) => {
      await ctx.sleep(days(1)).catch(ignore);
      const shared = delay(5);
      await ctx.compensate(() => listen(shared));
    };
    const { host } = await cancel(flow);
    assert.equal(paths(host), "/undo", `${listeners.indexOf(listen)}`);
  }
});

test("a deadline around the whole flow does not cut its compensation short", async () => {
  const work = (ctx, signal) =>
    ctx.sleep(days(1)).finally(() =>
      ctx.compensate(async () => {
        await fetch(`${API}/first`, { signal });
        await delay(300);
        await fetch(`${API}/second`, { signal });
      }),
    );
  const flows = [
    (ctx) => work(ctx, AbortSignal.timeout(days(2))),
    (ctx) => Promise.race([work(ctx), delay(days(2)).then(assert.fail)]),
    (ctx) => {
      const controller = new AbortController();
      setTimeout(() => controller.abort(), days(2));
      return work(ctx, controller.signal);
    },
  ];
  for (const flow of flows) {
    const { host, run } = await cancel(flow);
    assert.deepEqual([run.status, paths(host)], ["cancelled", "/first /second"]);
  }
});

test("a scope outlasts a cancellation that arrives meanwhile, and its failure is seen", async () => {
  const transfer = (ctx) => ctx.compensate(() => post("/debit").then(() => delay(100)).then(() => post("/credit")));
  const { host, run } = await cancel(async (ctx) => void (await transfer(ctx)), { afterMs: 50 });
  assert.deepEqual([run.status, paths(host)], ["succeeded", "/debit /credit"]);
  const failed = await cancel((ctx) => delay(hours(1)).finally(() => ctx.compensate(() => assert.fail("thrown"))));
  assert.equal(failed.run.status, "failed");
  assert.match(failed.run.error.message, /thrown/);
});

test("a cancelled run changes its output only within a scope", async () => {
  const effects = [
    (ctx) => ctx.send("mail", {}),
    (ctx) => ctx.setTimer("t", 5),
    (ctx) => ctx.cancelTimer("t"),
    (ctx) => ctx.setState({ cursor: 3 }),
    (ctx) => ctx.deleteState(),
    (ctx) => ctx.continueAs("child"),
  ];
  const flows = { child: (ctx) => ctx.sleep(days(1)) };
  for (const wait of [(ctx) => ctx.sleep(days(1)), (ctx) => ctx.call("child")]) {
    for (const effect of effects) {
      const { run } = await cancel((ctx) => wait(ctx).catch(() => effect(ctx)), { flows });
      assert.deepEqual([run.status, run.output, run.successor], ["cancelled", undefined, undefined]);
    }
  }
  const { run } = await cancel((ctx) => ctx.sleep(5).catch(() => ctx.compensate(() => ctx.send("mail", {}))));
  assert.deepEqual([run.status, run.output.messages.length], ["cancelled", 1]);
});

test("a run goes on if only its child is cancelled", async () => {
  const run = (ctx) => ctx.call("child").catch(() => delay(5).then(() => ctx.send("mail", {})));
  const host = new TestHost({ run, flows: { child: (ctx) => ctx.sleep(days(1)) } });
  const parent = await host.begin(event({}));
  parent.children[0].cancel();
  assert.equal((await parent.finish()).messages.length, 1);
});

test("a run that is cancelled while it waits ends at once, and commits nothing", async () => {
  const flows = [
    (ctx) => delay(hours(1)).then(() => ctx.setState(1)),
    (ctx) => void delay(seconds(1)).then(() => ctx.setState(1)),
    (ctx) => Promise.all([delay(hours(1)), ctx.waitFor("never", "")]),
    () => new Promise(() => setInterval(ignore, hours(1))),
    (ctx) => void ctx.destination("mute").get(""),
    (ctx) => Promise.any([ctx.sleep(5), ctx.sleep(6)]),
  ];
  for (const flow of flows) {
    const { host, run } = await cancel(flow, { thenMs: 0 });
    assert.deepEqual([run.status, host.state()], ["cancelled", undefined]);
  }
});

test("a forced cancellation runs no code", async () => {
  const { host, run } = await cancel((ctx) => ctx.sleep(5).finally(() => ctx.compensate(() => post("/undo"))), {
    force: true,
  });
  assert.deepEqual([run.status, paths(host)], ["cancelled", ""]);
});
