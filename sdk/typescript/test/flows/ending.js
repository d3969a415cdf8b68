import assert from "node:assert/strict";

import { Failure, days, hours, minutes, seconds } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const API = "https://api.test";
const delay = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
const get = (path) => fetch(API + path);

/**
 * Runs a flow whose requests take 10 ms. Returns their paths, the mock time at which the run has ended, its warnings,
 * and its note or the message of its failure.
 */
async function observe(flow) {
  const flows = { child: (ctx) => ctx.sleep(hours(1)) };
  const host = new TestHost({ run: flow, flows });
  for (let count = 0; count < 20; count++) host.respond("api", 200, { delayMs: 10 });
  const note = await host.flow(event({})).then(({ note }) => note, ({ message }) => /: (.*)/.exec(message)?.[1]);
  const warnings = host.runs[0].log.map(({ message }) => /waiting for (.*):/.exec(message)[1]);
  return { paths: host.requests.map(({ path }) => path).join(" "), endedAt: host.elapsedMs, warnings, note };
}

const ended = (paths, endedAt, others) => ({ paths, endedAt, warnings: [], note: undefined, ...others });

test("code that nobody awaits goes on, whatever else was raced", async () => {
  const races = [
    () => Promise.race([Promise.resolve(), delay(seconds(30))]),
    (ctx) => Promise.race([ctx.sleep(1), (async () => ctx.waitFor("x", "k", { timeout: 2 }))()]),
    (ctx) => Promise.any([delay(1), ctx.sleep(days(1))]),
  ];
  for (const race of races) {
    const flow = async (ctx) => {
      [1, 2, 3].forEach(async (id) => (await get(`/r${id}`), await get(`/w${id}`)));
      await race(ctx);
    };
    assert.deepEqual(await observe(flow), ended("/r1 /r2 /r3 /w1 /w2 /w3", 20));
  }
});

test("a request that has lost a race completes, and its failure is ignored", async () => {
  const host = new TestHost({ run: (ctx) => Promise.race([ctx.destination("api").get(""), ctx.sleep(1)]) });
  const run = await host.respond("api", 404, { delayMs: 5 }).begin(event({}));
  await host.advance(4);
  assert.equal(run.status, "waiting");
  await run.finish();
});

test("a flow that throws still does what it has started", async () => {
  const cleanUps = [
    [() => get("/unlock"), "/unlock", 10],
    [() => get("/owner").then(() => get("/unlock")), "/owner /unlock", 20],
    [() => delay(100).then(() => get("/unlock")), "/unlock", 110],
  ];
  for (const [cleanUp, paths, endedAt] of cleanUps) {
    const flow = () => {
      try {
        throw new Error("thrown");
      } finally {
        void cleanUp();
      }
    };
    assert.deepEqual(await observe(flow), ended(paths, endedAt, { note: "thrown" }));
  }
});

test("code that nobody awaits goes on after a pause, and never early", async () => {
  const untilClockSays = async (ms) => {
    for (const end = Date.now() + ms; Date.now() < end; ) await delay(end - Date.now());
  };
  const pauses = [
    () => delay(seconds(2)),
    (ctx) => ctx.sleep(seconds(2)),
    (ctx) => delay(500).then(() => ctx.sleep(500)).then(() => ctx.sleep(seconds(1))),
    () => untilClockSays(seconds(2)),
  ];
  for (const pause of pauses) {
    const twice = (ctx) => void pause(ctx).then(() => get("/a")).then(() => pause(ctx)).then(() => get("/b"));
    assert.deepEqual(await observe(twice), ended("/a /b", 4_020));
    const note = (ctx) => void pause(ctx).then(() => ctx.note("late"));
    assert.deepEqual(await observe(note), ended("", 2_000, { note: "late" }));
  }
});

test("a call or response keeps the run open only if something follows it", async () => {
  const call = (ctx) => void ctx.call("child").then(() => get("/after"));
  assert.deepEqual(await observe(call), ended("/after", hours(1) + 10));
  assert.deepEqual(await observe((ctx) => void ctx.respond().then(() => get("/after"))), ended("/after", 10));
  const warnings = ["a call of `child`"];
  assert.deepEqual(await observe((ctx) => void ctx.call("child")), ended("", 0, { warnings }));
  const race = (ctx) => Promise.race([ctx.call("child").then(() => get("/after")), ctx.sleep(1)]);
  assert.deepEqual(await observe(race), ended("", 1, { warnings }));
});

test("code goes on although another branch of `Promise.all` has failed", async () => {
  for (const [first, endedAt] of [[(ctx) => ctx.call("child"), hours(1)], [(ctx) => ctx.sleep(50), 50]]) {
    const failing = () => get("/a").then(assert.fail);
    const flow = (ctx) => Promise.all([failing(), first(ctx).then(() => get("/after"))]).catch(() => {});
    assert.deepEqual(await observe(flow), ended("/a /after", endedAt + 10));
  }
});

test("what has only lost a race does not delay the end", async () => {
  const losers = [
    () => new Promise((_, reject) => setTimeout(reject, seconds(30), new Error("timeout"))),
    () => new Promise(() => setTimeout(() => new AbortController().abort(), seconds(2))),
    async (ctx) => (await ctx.sleep(seconds(30)), assert.fail()),
    (ctx) => ctx.sleep(days(1)).then(assert.fail),
    (ctx) => ctx.waitFor("x", "k"),
  ];
  for (const loser of losers) {
    const flow = async (ctx) => void (await Promise.race([get("/a"), loser(ctx)]));
    assert.deepEqual(await observe(flow), ended("/a", 10));
  }
});

test("one warning names what is left unfinished", async () => {
  const flow = (ctx) => {
    setTimeout(get, hours(1), "/late");
    setTimeout(get, minutes(6), "/unreferenced").unref();
    setInterval(get, 5, "/interval");
    ctx.sleep(days(1)).then(() => get("/slept"));
    ctx.waitFor("x", "k").then(() => get("/signalled"));
  };
  const warnings = ["an interval of 5 ms, a timer of 360000 ms, a timer of 3600000 ms, a sleep, a wait for `x`"];
  assert.deepEqual(await observe(flow), ended("", 0, { warnings }));
});

test("a queue behind an unreferenced timer is sent, or else named", async () => {
  const queue = (set, ms) => () => void set(get, ms, "/batch").unref();
  assert.deepEqual(await observe(queue(setTimeout, seconds(10))), ended("/batch", seconds(10) + 10));
  assert.deepEqual(await observe(queue(setTimeout, seconds(30))), ended("", 0, { warnings: ["a timer of 30000 ms"] }));
  assert.deepEqual(await observe(queue(setInterval, 500)), ended("", 0, { warnings: ["an interval of 500 ms"] }));
  assert.deepEqual(await observe(() => void setTimeout(() => {}, seconds(10)).unref()), ended("", 0));
  assert.deepEqual(await observe(() => void (AbortSignal.timeout(5).onabort = () => get("/late"))), ended("", 0));
});

test("a timer that keeps setting itself does not keep the run open", async () => {
  const idle = () => void setTimeout(idle, 1);
  assert.deepEqual(await observe(idle), ended("", 0, { warnings: ["a timer of 1 ms"] }));
  const beat = () => void setTimeout(() => get("/beat").then(beat), minutes(2));
  const warnings = ["a timer of 120000 ms"];
  assert.deepEqual(await observe(beat), ended("/beat /beat", minutes(4) + 20, { warnings }));
});

test("an error in code that nobody awaits fails the run", async () => {
  const fail = () => assert.fail("thrown");
  for (const start of [() => setTimeout(fail, 1), () => get("/a").then(fail), () => delay(1).then(fail)]) {
    assert.equal((await observe(() => void start())).note, "thrown");
  }
  const retry = async () => {
    await get("/a");
    void get("/never");
    throw Failure.retryRequest("again", { delayMs: days(100) });
  };
  assert.doesNotMatch((await observe(retry)).paths, /never/);
});
