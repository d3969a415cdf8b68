import assert from "node:assert/strict";

import { Failure, days, hours, minutes, seconds } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const paths = (host) => host.requests.map((request) => request.path);
const elapsedHours = (ctx) => (Date.now() - ctx.event.receivedAt) / hours(1);
const resultOf = async (host) => (await host.flow(event({}))).result;

/** Queues successful responses for the destination `api`. */
function withResponses(host, ...delays) {
  for (const delayMs of delays) host.respond("api", 200, { delayMs });
  return host;
}

test("a sleep lasts for a duration or until a time", async () => {
  const host = new TestHost({
    async run(ctx) {
      await ctx.sleep(hours(1));
      await ctx.sleep(new Date(ctx.event.receivedAt + days(1)));
      return elapsedHours(ctx);
    },
  });
  const run = await host.begin(event({}));
  await host.advance(days(1) - 1);
  assert.equal(run.status, "waiting");
  await host.advance(1);
  assert.equal(run.output.result, 24);
  await assert.rejects(resultOf(new TestHost({ run: (ctx) => ctx.sleep() })), /valid Date or milliseconds/);
});

test("a delay that is missing or not a number is an error, and never zero", async () => {
  const values = ["", " ", "5", null, false, true, [], [5], {}];
  const uses = {
    sleep: (ctx, due) => ctx.sleep(due),
    waitFor: (ctx, timeout) => ctx.waitFor("x", "k", { timeout }),
    callback: async (ctx, timeout) => (await ctx.callback()).wait({ timeout }),
    setTimer: (ctx, due) => ctx.setTimer("t", due),
    // For these options, `null` is the same as leaving them out.
    due: (ctx, due) => ctx.send("api", { due: due ?? "" }),
    expireAt: (ctx, expireAt) => ctx.send("api", { expireAt: expireAt ?? "" }),
    timeout: (ctx, timeout) => ctx.destination("api").get("", { timeout }),
    retryTime: (ctx, retryTime) => ctx.destination("api").get("", { retryTime }),
  };
  async function run(ctx) {
    if (ctx.timer) return;
    const accepted = [];
    for (const [name, use] of Object.entries(uses)) {
      for (const value of values) {
        try {
          await use(ctx, value);
          accepted.push(`${name} ${JSON.stringify(value)}`);
        } catch (error) {
          if (!/milliseconds/.test(error.message)) throw error;
        }
      }
    }
    return accepted;
  }
  const host = withResponses(new TestHost({ run }), 0, 0, 0, 0, 0, 0);
  assert.deepEqual(await resultOf(host), []);
  assert.equal(host.requests.length, 0);
});

test("the helpers for durations take only numbers", () => {
  for (const unit of [seconds, minutes, hours, days]) {
    for (const count of ["", "5", null, undefined, false, []]) assert.throws(() => unit(count), /expected a number of/);
  }
  assert.deepEqual([seconds(0), minutes(0.5), hours(-1), days(1)], [0, 30_000, -3_600_000, 86_400_000]);
});

test("the test host refuses a delay that is not a number", async () => {
  const host = new TestHost({ run() {} });
  for (const delay of ["", null, undefined, NaN]) await assert.rejects(host.advance(delay), /number of milliseconds/);
  assert.throws(() => host.respond("api", 200, { delayMs: "" }), /number of milliseconds/);
  assert.throws(() => host.signal("x", "k", { delayMs: [] }), /number of milliseconds/);
});

test("a wait gets an early signal, a late one or its timeout", async () => {
  const host = new TestHost({
    async run(ctx) {
      const wait = () => ctx.waitFor("x", 7, { timeout: hours(2) });
      const [early, late] = [await wait(), await wait()];
      return [early.json(), late.form(), late.header("X-Id"), (await wait()) === undefined, elapsedHours(ctx)];
    },
  });
  host.signal("x", "7", { json: 1 }).signal("x", "other");
  host.signal("x", 7, { body: "a=b+%C3%A9&c=d=e&f", headers: { "x-id": "9" }, delayMs: hours(1) });
  assert.deepEqual(await resultOf(host), [1, { a: "b é", c: "d=e", f: "" }, "9", true, 3]);
  assert.deepEqual(host.signals.map((signal) => signal.key), ["other"]);
});

test("a missing key or signal is an error", async () => {
  await assert.rejects(resultOf(new TestHost({ run: (ctx) => ctx.waitFor("x") })), { class: "rejected" });
  await assert.rejects(resultOf(new TestHost({ run: (ctx) => ctx.waitFor("x", "k") })), /the signal `x` with the key `k`/);
});

test("the waits of earlier rounds do not swallow a signal", async () => {
  const shapes = [
    (wait) => wait,
    (wait) => wait.then((signal) => signal).finally(() => {}),
    (wait) => Promise.race([wait]),
    (wait) => Promise.all([wait]).then(([signal]) => signal),
    async (wait) => wait,
    async (wait) => await wait,
    async (wait) => (await Promise.allSettled([(async () => await wait)()]))[0].value,
    async (wait) => (await Promise.all([wait]))[0],
    (wait) => Promise.any([Promise.resolve(wait)]).finally(() => {}),
    (wait) => new Promise((resolve, reject) => wait.then(resolve, reject)),
  ];
  for (const shape of shapes) {
    const host = new TestHost({
      async run(ctx) {
        for (;;) {
          const signal = await Promise.race([shape(ctx.waitFor("x", "k")), ctx.sleep(hours(1))]);
          if (signal) return elapsedHours(ctx);
          await ctx.destination("api").post("/remind");
        }
      },
    });
    // The signal arrives during the second reminder.
    withResponses(host, minutes(15), minutes(15)).signal("x", "k", { delayMs: minutes(140) });
    assert.equal(await resultOf(host), 2.5);
  }
});

test("a wait that nobody reads leaves its signal, until it is read", async () => {
  const host = new TestHost({
    async run(ctx) {
      const [, late] = [ctx.waitFor("x", "k"), ctx.waitFor("x", "late")];
      const signal = await ctx.waitFor("x", "k", { timeout: hours(2) });
      await ctx.sleep(hours(2));
      return [signal?.text(), (await late).text()];
    },
  });
  for (const key of ["k", "late"]) host.signal("x", key, { body: key, delayMs: hours(1) });
  assert.deepEqual(await resultOf(host), ["k", "late"]);
});

test("a function that has lost a race consumes no signal, until it is awaited again", async () => {
  const races = [
    (ctx, entrant) => Promise.race([entrant, ctx.sleep(minutes(1))]),
    (ctx, entrant) => Promise.any([entrant, (async () => ctx.sleep(minutes(1)))()]),
    (ctx, entrant) => new Promise((resolve) => [entrant, ctx.sleep(minutes(1))].forEach((each) => each.then(resolve))),
  ];
  for (const race of races) {
    // It waits from before or only from after its defeat.
    for (const delay of [0, minutes(2)]) {
      const host = new TestHost({
        async run(ctx) {
          const receive = async (delay) => (await ctx.sleep(delay), (await ctx.waitFor("x", "k")).json());
          const loser = receive(delay);
          await race(ctx, loser);
          return [await receive(minutes(5)), await loser];
        },
      });
      host.signal("x", "k", { json: 1, delayMs: hours(1) }).signal("x", "k", { json: 2, delayMs: hours(2) });
      assert.deepEqual(await resultOf(host), [1, 2]);
    }
  }
});

test("a function keeps waiting in the background, and after a failure of `Promise.all`", async () => {
  const host = new TestHost({
    async run(ctx) {
      const heard = [];
      const listen = async (key) => heard.push((await ctx.waitFor("x", key)).text());
      listen("a");
      await Promise.all([listen("b"), Promise.reject(1)]).catch(() => {});
      await Promise.all([listen("c"), ctx.sleep(1), Promise.reject(1)]).catch(() => {});
      await ctx.sleep(hours(2));
      return heard.sort();
    },
  });
  for (const key of "abc") host.signal("x", key, { body: key, delayMs: hours(1) });
  assert.deepEqual(await resultOf(host), ["a", "b", "c"]);
});

test("a loser that is used again keeps its deadline", async () => {
  for (const create of [(ctx) => ctx.sleep(hours(5)), (ctx) => ctx.waitFor("never", "", { timeout: hours(5) })]) {
    const host = new TestHost({
      async run(ctx) {
        const deadline = create(ctx);
        while (await Promise.race([deadline, ctx.waitFor("x", "k")])) await ctx.sleep(minutes(1));
        return elapsedHours(ctx);
      },
    });
    host.signal("x", "k", { delayMs: hours(1) }).signal("x", "k", { delayMs: hours(2) });
    assert.equal(await resultOf(host), 5);
  }
});

test("a loser keeps waiting if it has another listener, and otherwise leaves its signal", async () => {
  const host = new TestHost({
    async run(ctx) {
      const [heard, unheard] = [ctx.waitFor("x", "heard"), ctx.waitFor("x", "unheard")];
      heard.then((signal) => ctx.note(signal.text()));
      await Promise.race([heard, unheard, ctx.sleep(1)]);
      await ctx.sleep(hours(2));
    },
  });
  for (const key of ["heard", "unheard"]) host.signal("x", key, { body: key, delayMs: hours(1) });
  assert.equal((await host.flow(event({}))).note, "heard");
  assert.deepEqual(host.signals.map((signal) => signal.key), ["unheard"]);
});

test("a wait that loses with a signal in hand gives it back", async () => {
  const host = new TestHost({ run: (ctx) => Promise.race([ctx.waitFor("x", 1), ctx.waitFor("x", 2)]) });
  await host.signal("x", 1).signal("x", 2).flow(event({}));
  assert.deepEqual(host.signals.map((signal) => signal.key), ["2"]);
});

test("signals of different names come in the order of their arrival", async () => {
  const order = async (names, early, prepare = () => {}) => {
    const host = new TestHost({
      async run(ctx) {
        const seen = [];
        await ctx.sleep(5);
        while (seen.length < 4) seen.push((await Promise.race(names.map((name) => ctx.waitFor(name, "")))).text());
        return seen.join(" ");
      },
    });
    for (const body of early) host.signal(body[0], "", { body });
    prepare(host);
    return resultOf(host);
  };
  assert.equal(await order(["a", "b"], ["b1", "a1", "a2", "b2"]), "b1 a1 a2 b2");
  assert.equal(await order(["a", "b", "c"], ["c1", "b1", "c2", "a1"]), "c1 b1 c2 a1");
  const late = (host) => host.signal("a", "", { body: "a2", delayMs: 9 });
  assert.equal(await order(["a", "b"], ["b1", "b2", "a1"], late), "b1 b2 a1 a2");
});

test("a run that has queued sees the real time", async () => {
  const waits = [
    (ctx, at) => ctx.sleep(at - Date.now()),
    (ctx, at) => new Promise((resolve) => setTimeout(resolve, at - Date.now())),
    async (ctx, at) => {
      const wait = ctx.waitFor("never", "", { timeout: at - Date.now() });
      await Promise.race([wait, ctx.sleep(1)]);
      await ctx.sleep(1);
      await wait;
    },
  ];
  for (const wait of waits) {
    const second = async (ctx) => (await wait(ctx, ctx.event.receivedAt + hours(3)), elapsedHours(ctx));
    const host = new TestHost({ run: (ctx) => (ctx.event.json() ? second(ctx) : ctx.sleep(hours(1))) });
    await host.begin(event({ json: false }, { sourceKey: "k" }));
    assert.equal((await host.flow(event({ json: true }, { sourceKey: "k" }))).result, 3);
  }
});

test("a flow continues in a new execution any number of times, and its caller gets the last result", async () => {
  const page = (ctx) => (ctx.event.json() < 25 ? ctx.continueAs("page", ctx.event.json() + 1) : "last");
  const host = new TestHost({ run: (ctx) => ctx.call("page", 1), flows: { page } });
  assert.deepEqual([await resultOf(host), host.runs.length], ["last", 26]);
  assert.equal((await host.flow(event({ json: 1 }, { trigger: "start", route: "page" }))).result, "last");
});

test("a successor keeps its turn and gets the state, and a cancellation follows it", async () => {
  const host = new TestHost({
    async run(ctx) {
      if (ctx.event.json() === "second") return;
      await ctx.sleep(1);
      ctx.setState("state");
      return ctx.continueAs("next");
    },
    flows: { next: (ctx) => (console.log(ctx.state()), ctx.sleep(days(1))) },
  });
  const first = await host.begin(event({ json: "first" }, { sourceKey: "k" }));
  const second = await host.begin(event({ json: "second" }, { sourceKey: "k" }));
  await host.advance(5);
  assert.deepEqual([first.successor.log[0].message, second.status], ["state", "queued"]);
  await assert.rejects(first.cancel().finish(), { class: "cancelled" });
  assert.equal(second.status, "succeeded");
});

test("a callback URL accepts one request", async () => {
  const host = new TestHost({ run: async (ctx) => (await (await ctx.callback()).wait()).text() });
  const run = await host.begin(event({}));
  host.callback(run.callbacks[0], { body: "ready" });
  assert.throws(() => host.callback(run.callbacks[0]), /has been used/);
  assert.equal((await run.finish()).result, "ready");
});

test("children return results and exchange signals with their parent", async () => {
  const host = new TestHost({
    async run(ctx) {
      const id = await ctx.start("greet", "Ada", { sourceKey: "ada" });
      const squares = await Promise.all([2, 3].map((n) => ctx.call("square", n)));
      return [id, squares, (await ctx.waitFor("greeting", "")).json()];
    },
    flows: {
      square: (ctx) => ctx.event.json() ** 2,
      greet: (ctx) => (ctx.timer ? ctx.signal("greeting", "", ctx.event.json()) : ctx.setTimer("t", 5, "hello")),
    },
  });
  assert.deepEqual(await resultOf(host), [host.runs[1].id, [4, 9], "hello"]);
});

test("a failed or refused child is a permanent failure", async () => {
  const flows = {
    fail: () => Promise.reject(Failure.reject("no")),
    recurse: (ctx) => ctx.call("recurse"),
    deadlock: (ctx) => ctx.call("fail", null, { sourceKey: ctx.event.sourceKey }),
    parent: (ctx) => ctx.call("fail"),
  };
  const start = (route) => new TestHost({ flows }).flow(event({}, { trigger: "start", route, sourceKey: "k" }));
  await assert.rejects(start("parent"), { class: "rejected", message: /call of `fail`/ });
  await assert.rejects(start("recurse"), { class: "rejected", message: /recurse/ });
  await assert.rejects(start("deadlock"), { class: "rejected", message: /source/ });
  await assert.rejects(start("missing"), /does not list `missing`/);
});

test("the result is JSON, without the bodies of responses", async () => {
  const result = (run) => resultOf(withResponses(new TestHost({ run }), 0));
  assert.equal(await result(() => new Date(0)), "1970-01-01T00:00:00.000Z");
  assert.deepEqual(await result((ctx) => Promise.all([ctx.destination("api").get("")])), [{ status: 200 }]);
  assert.equal(await result((ctx) => (ctx.ignore("no"), 1)), undefined);
  const cycle = [];
  cycle.push(cycle);
  await assert.rejects(result(() => cycle), { class: "rejected" });
});

test("a response need not be awaited, even by a flow that fails", async () => {
  for (const status of ["succeeded", "failed"]) {
    const host = new TestHost({
      run(ctx) {
        ctx.respond({ status: 400, json: "no" });
        if (status === "failed") throw Failure.reject("no");
      },
    });
    const run = await host.begin(event({}));
    assert.deepEqual([run.status, run.response.status, run.response.json()], [status, 400, "no"]);
  }
});

test("a rejection fails the flow unless it is handled by the end", async () => {
  const run = async (ctx) => {
    const request = ctx.destination("api").get("");
    await ctx.sleep(5);
    if (ctx.event.json()) await request.catch(() => {});
  };
  const host = new TestHost({ run }).respond("api", 404).respond("api", 404);
  await host.flow(event({ json: true }));
  await assert.rejects(host.flow(event({ json: false })), /status 404/);
});

test("progress is no step, and stays with the run and its ID", async () => {
  const host = new TestHost({
    async run(ctx) {
      await ctx.sleep(1);
      ctx.progress({ done: 1 });
      return ctx.continueAs("next");
    },
    flows: {
      async next(ctx) {
        await ctx.sleep(days(1));
        ctx.progress({ done: 2 });
        ctx.progress("x".repeat(1_023));
      },
    },
  });
  const run = await host.begin(event({}));
  assert.equal(run.progress, undefined);
  await host.advance(5);
  assert.deepEqual([run.progress, run.successor.id, run.successor.steps], [{ done: 1 }, run.id, ["sleep"]]);
  await assert.rejects(run.finish(), /the progress is 1025 bytes/);
  assert.deepEqual(run.progress, { done: 2 });
});

test("emitted values and the names of streams are no steps, and a replay repeats neither", async () => {
  const host = new TestHost({
    async run(ctx) {
      ctx.emit("stage", { at: 1 });
      await ctx.destination("api").get("", { stream: "answer" });
      await ctx.sleep(days(1));
      ctx.emit("done");
      return ctx.continueAs("next");
    },
    flows: {
      async next(ctx) {
        ctx.emit("stage", { at: 1 });
        ctx.emit("Stage", 2);
      },
    },
  }).respond("api", 200);
  const run = await host.begin(event({}));
  await assert.rejects(run.finish(), /`Stage` is not a valid value or stream name/);
  const stage = { name: "stage", value: { at: 1 } };
  assert.deepEqual(run.emitted, [stage, { name: "done", value: null }, stage]);
  assert.deepEqual([host.requests[0].stream, host.requests[0].header("forebay-stream")], ["answer", undefined]);
});
