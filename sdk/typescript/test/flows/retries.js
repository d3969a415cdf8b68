import assert from "node:assert/strict";
import { once } from "node:events";
import https from "node:https";

import { Failure, hours, seconds } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const API = "https://api.test";
const paths = (host) => host.requests.map((request) => request.path);
const resultOf = async (host) => (await host.flow(event({}))).result;

test("a write that is aborted during an outage is not sent again", async () => {
  const puts = [
    (_, body, signal) => fetch(API, { method: "PUT", body, signal }),
    (ctx, body, signal) => ctx.destination("api").put("", { body, signal }),
    (_, body, signal) => {
      const request = https.request(API, { method: "PUT" }).end(body);
      signal.onabort = () => request.destroy();
      return once(request, "response");
    },
  ];
  for (const put of puts) {
    const host = new TestHost({
      async run(ctx) {
        const controller = new AbortController();
        const done = put(ctx, ctx.event.text(), controller.signal).catch(() => {});
        await Promise.race([done, ctx.sleep(seconds(5))]);
        controller.abort();
      },
    });
    host.respond("api", 500, { headers: { "retry-after": 600 } }).respond("api", 200);
    for (const body of ["old", "new"]) await host.flow(event({ body }, { sourceKey: "k" }));
    await host.advance(hours(2));
    assert.deepEqual(host.requests.map((request) => request.text()), ["old", "new"]);
  }
});

test("a request whose signal is aborted before the flow waits is not sent", async () => {
  const host = new TestHost({
    run(ctx) {
      const controller = new AbortController();
      const { signal } = controller;
      const requests = [fetch(API, { signal }), ctx.destination("api").get("", { signal })];
      controller.abort("reason");
      requests.push(ctx.destination("api").get("", { signal }));
      return Promise.all(requests.map((request) => request.catch((reason) => reason)));
    },
  });
  assert.deepEqual([await resultOf(host), paths(host)], [["reason", "reason", "reason"], []]);
});

test("the host learns which statuses the flow wants, and how long to retry", async () => {
  const host = new TestHost({
    async run(ctx) {
      const session = await ctx.destination("api").get("", { allow: [401] });
      const statuses = [session.status];
      for (const forebay of [{ allow: [503] }, { attempts: 2 }, { retryTime: 400 }]) {
        statuses.push((await fetch(new Request(API, { forebay }))).status);
      }
      return statuses;
    },
  });
  for (const status of [401, 503, 500, 501, 507]) host.respond("api", status);
  assert.deepEqual(await resultOf(host), [401, 503, 501, 507]);
});

test("the options for retries are checked", async () => {
  for (const options of [{ attempts: 0 }, { attempts: 1.5 }, { retryTime: NaN }, { allow: [42] }]) {
    const message = new RegExp(`^\`${Object.keys(options)}\` must`);
    for (const run of [(ctx) => ctx.destination("api").get("", options), () => fetch(API, { forebay: options })]) {
      await assert.rejects(resultOf(new TestHost({ run })), { class: "rejected", message });
    }
  }
});

test("a stream with an error is requested again, and the write before it is not", async () => {
  const read = async (response) => Buffer.concat(await Array.fromAsync(response.body)).toString();
  // The long stream is read with pauses, which are steps.
  const latest = () => ({});
  const cases = [["", latest], ["", (response) => ({ response: response.clone() })], [" ".repeat(70_000), latest]];
  for (const [padding, toOptions] of cases) {
    const host = new TestHost({
      async run() {
        await fetch(`${API}/write`, { method: "POST" });
        const response = await fetch(`${API}/stream`, { signal: AbortSignal.timeout(seconds(30)) });
        const options = toOptions(response);
        const text = (await read(response)).trim();
        if (text === "error") throw Failure.retryRequest("the stream has failed", options);
        return text;
      },
    });
    const headers = { "content-type": "text/event-stream" };
    for (const text of ["", "error", "error", "done"]) host.respond("api", 200, { body: padding + text, headers });
    assert.deepEqual([await resultOf(host), ...paths(host)], ["done", "/write", "/stream", "/stream", "/stream"]);
  }
});

test("concurrent chains advance separately, and a retry repeats only its step", async () => {
  const chain = async (api, n) => {
    const response = await api.get("/first", { query: { n } });
    if (response.text() === "busy") throw Failure.retryRequest("busy", { response, delayMs: 5 });
    await api.get("/second", { query: { q: response.text() } });
  };
  const host = new TestHost({ run: (ctx) => Promise.all([0, 1].map((n) => chain(ctx.destination("api"), n))) });
  for (const body of ["a&b", "busy", "", "c", ""]) host.respond("api", 200, { body });
  await host.flow(event({}));
  assert.deepEqual(paths(host), ["/first?n=0", "/first?n=1", "/second?q=a%26b", "/first?n=1", "/second?q=c"]);
});

test("only a recorded response that no step has followed can be retried", async () => {
  const retry = async (choose) => {
    const run = async () => Promise.reject(Failure.retryRequest("no", { response: await choose() }));
    await resultOf(new TestHost({ run }).respond("api", 200).respond("api", 200));
  };
  await assert.rejects(retry(() => undefined), /not retried/);
  await assert.rejects(retry(() => fetch(API).then(() => new Response())), /not retried/);
  await assert.rejects(retry(() => fetch(API).then((first) => fetch(API).then(() => first))), /cannot retry step 0/);
});
