import assert from "node:assert/strict";
import { test } from "node:test";

import { days, hours, minutes } from "forebay-sdk";
import { TestHost, event } from "forebay-sdk/testing";

const API = "https://api.test";
const delay = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const elapsed = (ctx) => Date.now() - ctx.event.receivedAt;

/** Returns the flow's result and the number of its steps. A callback URL ends with the handle of its step. */
async function measure(flow, prepare = () => {}) {
  const run = async (ctx) => [await flow(ctx), Number((await ctx.callback()).url.split("-").at(-1))];
  const host = new TestHost({ run });
  prepare(host);
  return (await host.flow(event({}))).result;
}

/** Queues more responses than any test needs, each of which takes 300 ms. */
function respondSlowly(host) {
  for (let count = 0; count < 50; count++) host.respond(API, 200, { delayMs: 300 });
  return host;
}

// SLP-2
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
  assert.deepEqual(await measure(flow), ["zero@0 immediate@0 job@10 second@10 tick@15 late@20 tick@30", 5]);
});

// SLP-2
test("a timeout around a request neither fires nor takes a step", async () => {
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
  assert.deepEqual(await measure(flow, (host) => host.respond(API, 200, { delayMs: hours(1) })), [[200, false], 2]);
});

// SLP-2
test("requests in a row do not starve timers", async () => {
  const flow = async () => {
    const signal = AbortSignal.timeout(500);
    let [requests, ticks] = [0, 0];
    const interval = setInterval(() => ticks++, 100);
    for (; !signal.aborted && requests < 8; requests++) await fetch(API);
    clearInterval(interval);
    return [requests, ticks];
  };
  assert.deepEqual(await measure(flow, respondSlowly), [[3, 2], 3]);
});

// SLP-2
test("an overdue timer goes before one without a delay, unless it may be the timeout of a slow call", async () => {
  const flow = async () => {
    const seen = [];
    setTimeout(() => seen.push("overdue"), 100);
    await fetch(API);
    setTimeout(() => seen.push("zero"), 0);
    await delay(0);
    await delay(1);
    return seen.join();
  };
  const order = async (delayMs) => (await measure(flow, (host) => host.respond(API, 200, { delayMs })))[0];
  assert.deepEqual([await order(500), await order(hours(1))], ["overdue,zero", "zero,overdue"]);
});

// SLP-2
test("an interval that makes requests does not keep a flow from ending", async () => {
  let ticks = 0;
  const poll = () => ++ticks < 20 && fetch(API).then(() => fetch(API));
  const run = () => {
    setInterval(poll, 100);
    poll();
  };
  await respondSlowly(new TestHost({ run })).flow(event({}));
  assert.equal(ticks, 1);
});

// SLP-2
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
  assert.deepEqual(await measure(flow, (host) => host.respond(API, 200, { delayMs: 7 })), [8, 2]);
});

// SLP-2
test("a flow that has returned waits for near timeouts, and reports the others", async (context) => {
  const warn = context.mock.method(console, "warn", () => {});
  const finish = async (run) => {
    const host = new TestHost({ run }).respond(API, 200);
    warn.mock.resetCalls();
    await host.flow(event({}));
    return [host.requests.length, warn.mock.callCount()];
  };
  const later = (ms) => setTimeout(() => fetch(API), ms);
  const again = () => void setTimeout(again, minutes(1));
  assert.deepEqual(await finish(() => void later(minutes(1))), [1, 0]);
  assert.deepEqual(await finish(() => void later(hours(1))), [0, 1]);
  assert.deepEqual(await finish(() => void later(1).unref()), [0, 0]);
  assert.deepEqual(await finish(() => Promise.race([1, new Promise(() => later(1))])), [0, 0]);
  assert.deepEqual(await finish(() => void setInterval(() => fetch(API), 1)), [0, 1]);
  assert.deepEqual(await finish(again), [0, 1]);
  await assert.rejects(finish(() => void setTimeout(() => assert.fail("thrown"), 1)), /thrown/);
});

// CAN-3, SLP-2
test("a run that is cancelled while it waits for a timer commits nothing", async () => {
  const flows = [
    (ctx) => delay(hours(1)).then(() => ctx.setState(1)),
    (ctx) => Promise.all([delay(hours(1)), ctx.waitFor("never", "")]),
    () => new Promise(() => setInterval(() => {}, hours(1))),
  ];
  for (const flow of flows) {
    const host = new TestHost({ run: flow });
    const run = await host.begin(event({}));
    run.cancel();
    await host.advance(0);
    assert.deepEqual([run.status, host.state()], ["cancelled", undefined]);
  }
});
