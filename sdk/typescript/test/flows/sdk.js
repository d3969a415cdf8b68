import assert from "node:assert/strict";

import { config } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const paths = (host) => host.requests.map((request) => request.path);

test("a pool starts a request whenever one completes", async () => {
  const host = new TestHost({
    async run(ctx) {
      const [items, done] = [["a", "b", "c", "d"], []];
      const work = async () => {
        for (let item; (item = items.shift()); done.push(item)) await ctx.destination("api").get(`/${item}`);
      };
      await Promise.all([work(), work()]);
      ctx.note(`${done} after ${Date.now() - ctx.event.receivedAt}`);
    },
  });
  for (const delayMs of [25, 10, 10, 10]) host.respond("api", 200, { delayMs });
  assert.equal((await host.flow(event({}))).note, "b,c,a,d after 30");
});

test("a failed step commits nothing", async () => {
  const host = new TestHost({
    async run(ctx) {
      ctx.setState(1);
      await ctx.destination("api").post("", { allow: [409] });
    },
  });
  for (const code of [404, "uncertain"]) await assert.rejects(host.respond("api", code).flow(event({})), /step 0/);
  assert.equal(host.state(), undefined);
  await host.respond("api", 409).flow(event({}));
  assert.equal(host.state(), 1);
});

test("setting a timer again replaces it", async () => {
  const run = (ctx) =>
    ctx.timer
      ? ctx.note(`${ctx.event.json()} after ${Date.now() - ctx.event.receivedAt}`)
      : ctx.setTimer("later", config.number("delay", 0), ctx.event.json());
  const host = new TestHost({ run }, { delay: "10" });
  await host.flow(event({ json: "first" }));
  assert.deepEqual(await host.advance(9), []);
  await host.flow(event({ json: "second" }));
  const notes = (await host.advance(100)).map((output) => output.note);
  assert.deepEqual(notes, ["second after 10"]);
});

test("batch reads reach the flow", async () => {
  const host = new TestHost({
    run: (ctx) => ctx.note(`${ctx.reading("names", "7")} ${ctx.reading("names", "8")}`),
  });
  const output = await host.respond("names", 200, { json: { 7: "Ada" } }).flow(event({ body: "read" }));
  assert.deepEqual([output.note, ...paths(host)], ["Ada undefined", "/names?id=7&id=8"]);
});
