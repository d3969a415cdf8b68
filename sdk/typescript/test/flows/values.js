import assert from "node:assert/strict";
import { once } from "node:events";
import https from "node:https";

import { TestHost, event, test } from "../harness.js";

const API = "https://api.test";
const resultOf = async (host) => (await host.flow(event({}))).result;

class Private {
  #amount = 1;
}

test("a value that JSON would lose is refused wherever it leaves the flow", async () => {
  const exits = {
    result: (_, value) => value,
    input: (ctx, value) => ctx.call("child", value),
    signal: (ctx, value) => ctx.signal("x", "k", value),
    state: (ctx, value) => ctx.setState(value),
    record: (ctx, value) => ctx.records.put("k", value),
    payload: (ctx, value) => ctx.setTimer("t", 1, value),
    json: (ctx, json) => ctx.destination("api").post("", { json }),
  };
  const values = [new Map([[1, 2]]), new Set(), () => 1, NaN, -Infinity, new Date(NaN), new Uint8Array(1)];
  values.push(Buffer.from("a"), new Private(), new Error("a"), /a/, Promise.resolve(), Symbol());
  for (const [label, exit] of Object.entries(exits)) {
    const host = new TestHost({ run: (ctx) => exit(ctx, { id: 1, items: ["", { value: values[ctx.event.json()] }] }) });
    for (const json of values.keys()) {
      const run = host.flow(event({ json }));
      await assert.rejects(run, ({ message }) => message.startsWith(`\`${label}.items[1].value\` is `));
    }
  }
  const host = new TestHost({ run: (ctx) => ctx.call("child"), flows: { child: () => new Map() } });
  await assert.rejects(resultOf(host), /`result` is a Map, which JSON cannot hold: convert it/);
  assert.equal(JSON.stringify([new Map(), NaN]), "[{},null]");
});

test("a URL omits the port 443 only for HTTPS", () => {
  const withPort = (url) => Object.assign(new URL(url), { port: 443 }).href;
  assert.equal(withPort("https://a.test:8443/b"), "https://a.test/b");
  assert.equal(withPort("http://a.test/b"), "http://a.test:443/b");
});

test("other values survive a child", async () => {
  const instance = Object.assign(new Private(), { name: "public" });
  const input = ["\ud83d", new URL(API), instance, Object.create(null), { absent: undefined }, undefined, 2n ** 60n];
  const host = new TestHost({ run: (ctx) => ctx.call("echo", input), flows: { echo: (ctx) => ctx.event.json() } });
  assert.deepEqual(await resultOf(host), ["\ud83d", `${API}/`, { name: "public" }, {}, {}, null, 2n ** 60n]);
});

test("a flow reads each cookie, and sends repeated headers", async () => {
  const cookies = ["a=1; Expires=Thu, 01 Jan 2099 00:00:00 GMT", "b=2"];
  const host = new TestHost({
    async run(ctx) {
      const api = ctx.destination("api");
      const response = await api.get("", { headers: [["X-N", "1"], ["x-n", "2"]] });
      await api.get("", { headers: { "x-n": [1, 2] } });
      const [message] = await once(https.get(API), "response");
      const all = [response.headerValues("Set-Cookie"), (await fetch(API)).headers.getSetCookie()];
      return [response.header("link"), ...all, message.headers["set-cookie"]];
    },
  });
  for (let count = 0; count < 4; count++) host.respond("api", 200, { headers: { "set-cookie": cookies, link: [1, 2] } });
  assert.deepEqual(await resultOf(host), ["1, 2", cookies, cookies, cookies]);
  assert.deepEqual(host.requests.slice(0, 2).map((request) => request.headerValues("x-n")), [["1", "2"], ["1", "2"]]);
});

test("a statement gets what JSON cannot hold with a tag", async () => {
  const id = 2n ** 53n + 1n;
  const values = { id, none: undefined, rounded: [2 ** 53, NaN], bytes: Uint8Array.of(0, 255), at: new Date(0) };
  const host = new TestHost({ run: (ctx) => ctx.destination("api").execute("put", [values, { at: new Date(NaN) }]) });
  await resultOf(host.respond("api", 200, { json: { rows: [], count: 1 } }));
  const [first, second] = host.requests[0].json();
  assert.deepEqual(first, {
    id,
    none: null,
    rounded: [{ "forebay:number": "9007199254740992" }, { "forebay:number": "NaN" }],
    bytes: { "forebay:bytes": "AP8=" },
    at: "1970-01-01T00:00:00.000Z",
  });
  assert.deepEqual(Object.keys(second.at), ["forebay:invalid"]);
});

test("a refusal's reason is in the failure, and the server's message is not", async () => {
  const json = { code: "23505", row: 0, reason: "statement `put`, row 0: why", message: "secret" };
  const host = new TestHost({ run: (ctx) => ctx.destination("api").execute("put", { id: 1 }) });
  await assert.rejects(resultOf(host.respond("api", 409, { json })), /status 409: statement `put`, row 0: why$/m);
});

test("a statement's result lists the rows that came from receipts", async () => {
  for (const duplicates of [undefined, [1]]) {
    const host = new TestHost({ run: (ctx) => ctx.destination("api").execute("pay", [{ id: 1 }, { id: 2 }]) });
    const result = await resultOf(host.respond("api", 200, { json: { rows: [], count: 2, duplicates } }));
    assert.deepEqual(result, { rows: [], count: 2, duplicates: duplicates ?? [] });
  }
});
