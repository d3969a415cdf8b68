import assert from "node:assert/strict";
import { test } from "node:test";

import { config } from "forebay-sdk";
import { TestHost, event } from "forebay-sdk/testing";

const paths = (host) => host.requests.map((request) => request.path);

test("concurrent chains advance in groups, and a retry repeats only its step", async () => {
  const chain = async (api, n) => {
    const response = await api.get("/first", { query: { n } });
    if (response.text() === "busy") throw response.retryAfter(5, "busy");
    await api.get("/second", { query: { q: response.text() } });
  };
  const host = new TestHost({ run: (ctx) => Promise.all([0, 1].map((n) => chain(ctx.destination("api"), n))) });
  for (const body of ["a&b", "busy", "c", "", ""]) host.respond("api", 200, { body });
  await host.flow(event({}));
  assert.deepEqual(paths(host), ["/first?n=0", "/first?n=1", "/first?n=1", "/second?q=a%26b", "/second?q=c"]);
});

test("a failed step commits nothing", async () => {
  const host = new TestHost({
    async run(ctx) {
      ctx.setState(1);
      await ctx.destination("api").post("", { allow: [409] });
    },
  });
  for (const code of [404, "uncertain"]) await assert.rejects(host.respond("api", code).flow(event({})), { code });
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
  assert.deepEqual(notes, ["second after 19"]);
});

test("batch reads reach the flow", async () => {
  const host = new TestHost({
    prepare: () => ({ names: ["7", "8"] }),
    encodeRead: (_, id) => ({ method: "GET", path: "/names", query: { id } }),
    decodeRead: (_, __, response) => Object.entries(response.json()),
    run: (ctx) => ctx.note(`${ctx.record("names", "7")} ${ctx.record("names", "8")}`),
  });
  const output = await host.respond("names", 200, { json: { 7: "Ada" } }).flow(event({}));
  assert.deepEqual([output.note, ...paths(host)], ["Ada undefined", "/names?id=7&id=8"]);
});
