import assert from "node:assert/strict";

import { days, hours, minutes, seconds } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const API = "https://api.test";
const delay = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const elapsed = (ctx) => Date.now() - ctx.event.receivedAt;

/** Returns the flow's result and the number of its steps. */
async function measure(run, prepare = () => {}) {
  const host = new TestHost({ run });
  prepare(host);
  return [(await host.flow(event({}))).result ?? null, host.runs[0].steps.length];
}

/** Queues more responses than any test needs, each of which takes 300 ms. */
function respondSlowly(host) {
  for (let count = 0; count < 50; count++) host.respond("api", 200, { delayMs: 300 });
  return host;
}

test("timers fire in order, and only delays take a step", async () => {
  const flow = async (ctx) => {
    const seen = [];
    const see = (name) => seen.push(`${name}@${elapsed(ctx)}`);
    setTimeout(see, 20, "late");
    setTimeout(() => Promise.resolve("job").then(see), 10);
    setTimeout(see, 10, "second");
    clearTimeout(+setTimeout(see, 5, "cleared"));
    const interval = setInterval(() => see("tick") > 6 && clearInterval(interval), 15);
    setTimeout(see, 0, "zero");
    setImmediate(see, "immediate");
    await delay(100);
    return seen.join(" ");
  };
  assert.deepEqual(await measure(flow), ["immediate@0 zero@0 job@10 second@10 tick@15 late@20 tick@30", 5]);
});

test("a timeout neither sees an outage nor takes a step", async () => {
  const flow = async (ctx) => {
    const controller = new AbortController();
    const timer = setTimeout(() => controller.abort(), 80);
    const signal = AbortSignal.any([controller.signal, AbortSignal.timeout(hours(2))]);
    const { status } = await fetch(API, { signal });
    await delay(0);
    clearTimeout(timer);
    await ctx.sleep(days(1));
    return [status, controller.signal.aborted];
  };
  const prepare = (host) =>
    host.respond("api", 503, { headers: { "retry-after": 3_600 } }).respond("api", 200, { delayMs: 50 });
  assert.deepEqual(await measure(flow, prepare), [[200, false], 2]);
});

test("a timeout ends a slow call on time", async () => {
  const abortAfter = (ms, controller = new AbortController()) => {
    setTimeout(() => controller.abort(), ms);
    return controller.signal;
  };
  const calls = [
    ["TimeoutError", () => fetch(API, { signal: AbortSignal.timeout(500) })],
    ["TimeoutError", (ctx) => ctx.destination("api").get("", { signal: AbortSignal.timeout(500) })],
    ["AbortError", () => fetch(API, { signal: abortAfter(500) })],
  ];
  const slow = { delayMs: seconds(5) };
  for (const [name, call] of calls) {
    const flow = (ctx) => call(ctx).catch((error) => [error.name, elapsed(ctx)]);
    const prepare = (host) => host.respond("api", 200, slow);
    assert.deepEqual(await measure(flow, prepare), [[name, 500], 2]);
  }
});

test("a fallback that starts after a delay beats a slow call", async () => {
  const get = async (path) => (await fetch(API + path)).text();
  const races = [
    () => Promise.race([get("/slow"), delay(500).then(() => get("/fallback"))]),
    () => Promise.any([get("/slow"), delay(200).then(() => delay(300)).then(() => get("/fallback"))]),
    () => new Promise((resolve) => get("/slow").then(resolve, setTimeout(() => get("/fallback").then(resolve), 500))),
  ];
  for (const race of races) {
    const host = new TestHost({ run: async (ctx) => [await race(), elapsed(ctx)] });
    host.respond(`${API}/slow`, 200, { delayMs: seconds(5) });
    host.respond(`${API}/fallback`, 200, { body: "fallback", delayMs: 10 });
    assert.deepEqual((await host.flow(event({}))).result, ["fallback", 510]);
  }
});

test("the time of requests in a row adds up, also for a signal that nothing listens to", async () => {
  const flow = (hasInterval) => async () => {
    const signal = AbortSignal.timeout(500);
    let requests = 0;
    let ticks = 0;
    const interval = hasInterval && setInterval(() => ticks++, 140);
    for (; !signal.aborted; requests++) await fetch(API);
    clearInterval(interval);
    return [requests, ticks];
  };
  assert.deepEqual(await measure(flow(false), respondSlowly), [[2, 0], 2]);
  assert.deepEqual(await measure(flow(true), respondSlowly), [[2, 4], 6]);
});

test("a timeout that is listened to again keeps its time", async () => {
  const flow = async (ctx) => {
    const signal = AbortSignal.any([AbortSignal.timeout(700)]);
    await fetch(API, { signal });
    await fetch(API);
    return fetch(API, { signal }).catch(() => elapsed(ctx));
  };
  assert.deepEqual(await measure(flow, respondSlowly), [700, 4]);
});

test("a timer fires during a wait, unless it is an unreferenced interval", async () => {
  const flow = async (ctx) => {
    setInterval(() => {}, minutes(1)).unref();
    const timeout = new Promise((resolve) => (AbortSignal.timeout(days(2)).onabort = resolve));
    await Promise.race([ctx.waitFor("never", ""), delay(days(1))]);
    await Promise.race([ctx.waitFor("never", ""), timeout]);
    return elapsed(ctx) / days(1);
  };
  assert.deepEqual(await measure(flow), [2, 4]);
});

test("a flow may depend on an unreferenced interval, but not forever", async () => {
  const flow = () => new Promise((resolve) => setInterval(resolve, 250).unref());
  assert.deepEqual(await measure(flow), [null, 1]);
  await assert.rejects(measure(() => new Promise(() => setInterval(() => {}, 250).unref())), /other than a step/);
});

test("polling without a delay lets responses arrive and time pass", async () => {
  const flow = async (ctx) => {
    let response;
    fetch(API).then((value) => (response = value));
    while (!response || elapsed(ctx) < 8) await delay(0);
    return elapsed(ctx);
  };
  assert.deepEqual(await measure(flow, (host) => host.respond("api", 200, { delayMs: 7 })), [8, 2]);
});
