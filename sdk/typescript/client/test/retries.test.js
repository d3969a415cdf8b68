import assert from "node:assert/strict";
import { getEventListeners, once } from "node:events";
import { test } from "node:test";

import { Forebay, UnreachableError } from "forebay-sdk/client";

import { error, scripted } from "./server.js";

const START = { pack: "jobs", flow: "export", input: { month: 3 } };
const RUN = { id: "run_1", status: "queued" };

const hangUp = (response) => response.destroy();
const cutShort = (response) => response.writeHead(202, { "content-length": 99 }).write("{", () => response.destroy());
const badGateway = (response) => response.writeHead(502).end("<html>");

test("all attempts of a call have one idempotency key, and the next call has another", async (t) => {
  for (const [call, reply] of [
    [(forebay) => forebay.runs.start("acme", START), RUN],
    [(forebay) => forebay.runs.signal("acme", { pack: "jobs", name: "go", idempotency_key: null }), {}],
    [(forebay) => forebay.messages.send("acme", { destination: "crm", body: 1 }), { items: [{}] }],
  ]) {
    const { forebay, requests } = await scripted(t, [hangUp, reply, reply]);
    await call(forebay);
    await call(forebay);
    assert.match(requests[0].body.idempotency_key, /^[\da-f-]{36}$/);
    assert.deepEqual(requests[1].body, requests[0].body);
    assert.notEqual(requests[2].body.idempotency_key, requests[0].body.idempotency_key);
  }
});

test("a transient failure is retried", async (t) => {
  const statuses = [error(408, "incomplete_body"), error(429, "tenant_busy"), error(503, "store_outcome_unknown")];
  for (const failure of [hangUp, cutShort, badGateway, ...statuses]) {
    const { forebay, requests } = await scripted(t, [failure, RUN]);
    assert.deepEqual(await forebay.runs.start("acme", START), RUN);
    assert.equal(requests.length, 2);
  }
});

test("an attempt that times out is retried", async () => {
  const reasons = [];
  const fetch = async (_, { signal }) => {
    if (reasons.length > 0) return Response.json(RUN);
    await once(signal, "abort");
    reasons.push(signal.reason.name);
    throw signal.reason;
  };
  assert.deepEqual(await new Forebay({ url: "http://host", timeoutMs: 1, fetch }).runs.get("run_1"), RUN);
  assert.deepEqual(reasons, ["TimeoutError"]);
});

test("a lasting error is thrown at once, with its code", async (t) => {
  for (const [status, code] of [
    [401, "unauthorized"],
    [409, "idempotency_conflict"],
    [422, "unprocessable"],
    [429, "too_many_failures"],
    [429, "quota_exceeded"],
    [503, "tenant_disabled"],
  ]) {
    const { forebay, requests } = await scripted(t, [error(status, code)]);
    await assert.rejects(forebay.runs.start("acme", START), { name: "ApiError", status, code, message: "why" });
    assert.equal(requests.length, 1);
  }
});

test("neither a redirect nor a page counts as success", async (t) => {
  const redirect = (response) => response.writeHead(302, { location: "/api/v1/runs" }).end();
  const { forebay, requests } = await scripted(t, [redirect, (response) => response.end("<html>")]);
  await assert.rejects(forebay.runs.start("acme", START), { status: 302, code: "unexpected_response" });
  await assert.rejects(forebay.runs.start("acme", START), { status: 200, code: "unexpected_response" });
  assert.equal(requests.length, 2);
});

test("a call outlasts a restart of the host", async (t) => {
  const { server, url, requests } = await scripted(t, [error(503, "not_serving"), RUN]);
  await once(server.close(), "close");
  const restartAfterRefusal = (...request) =>
    fetch(...request).catch(async (refusal) => {
      await once(server.listen(new URL(url).port, "127.0.0.1"), "listening");
      throw refusal;
    });
  assert.deepEqual(await new Forebay({ url, fetch: restartAfterRefusal }).runs.start("acme", START), RUN);
  assert.equal(requests.length, 2);
});

/** Calls a host that always fails with `respond`, on a clock that only timers advance. Returns the delays. */
async function delaysUntilGivingUp(t, random, respond, options) {
  let now = 0;
  const delays = [];
  const mocks = [
    t.mock.method(Math, "random", () => random),
    t.mock.method(performance, "now", () => now),
    t.mock.method(Date, "now", () => now),
    t.mock.method(globalThis, "setTimeout", (wake, delay) => {
      // This is the time limit of an attempt.
      if (delay === 35_000) return;
      delays.push(delay);
      now += delay;
      queueMicrotask(wake);
    }),
  ];
  const forebay = new Forebay({ url: "http://host", fetch: async () => respond(), ...options });
  const failure = await forebay.runs.get("run_1").catch((failure) => failure);
  for (const { mock } of mocks) mock.restore();
  return { delays, failure };
}

test("delays double up to a limit, with jitter, until the time is up", async (t) => {
  const refuse = () => Promise.reject(new TypeError("refused"));
  const { delays, failure } = await delaysUntilGivingUp(t, 1, refuse, { retryForMs: 20_000 });
  assert.deepEqual(delays, [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000]);
  assert.ok(failure instanceof UnreachableError);
  assert.equal(failure.cause.message, "refused");
  assert.deepEqual((await delaysUntilGivingUp(t, 0, refuse, { retryForMs: 400 })).delays, [50, 100, 200]);
  assert.deepEqual((await delaysUntilGivingUp(t, 0, refuse, { retryForMs: 0 })).delays, []);
});

test("no retry comes before Retry-After", async (t) => {
  for (const [header, expected] of [
    ["25", [25_050, 25_100]],
    ["Thu, 01 Jan 1970 00:00:59 GMT", [59_050, 100, 200, 400]],
    ["61", []],
  ]) {
    const busy = () => Response.json({ error: { code: "busy" } }, { status: 503, headers: { "retry-after": header } });
    const { delays, failure } = await delaysUntilGivingUp(t, 0, busy);
    assert.deepEqual(delays, expected);
    assert.equal(failure.code, "busy");
  }
});

test("an abort ends a call before, during and between its attempts", async (t) => {
  const reason = new Error("stop");
  const during = new AbortController();
  const { forebay, url, requests } = await scripted(t, [
    () => during.abort(reason),
    error(503, "busy", { "retry-after": "50" }),
  ]);
  await assert.rejects(forebay.runs.get("run_1", { signal: AbortSignal.abort(reason) }), reason);
  assert.equal(requests.length, 0);
  await assert.rejects(forebay.runs.get("run_1", { signal: during.signal }), reason);

  const between = new AbortController();
  const abortAfterResponse = async (...request) => {
    const response = await fetch(...request);
    const buffered = new Response(await response.text(), response);
    setImmediate(() => between.abort(reason));
    return buffered;
  };
  const retrying = new Forebay({ url, fetch: abortAfterResponse }).runs.get("run_1", { signal: between.signal });
  await assert.rejects(retrying, reason);
  assert.equal(requests.length, 2);
});

test("a signal that outlives its calls keeps no listeners", async (t) => {
  const { signal } = new AbortController();
  const { forebay } = await scripted(t, [hangUp, RUN]);
  await forebay.runs.get("run_1", { signal });
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("options with which no request could succeed are refused, without quoting them", () => {
  for (const options of [
    { url: "localhost:8081" },
    { url: "http://user:hunter2@host" },
    { url: "http://host", token: "hunter2\nx" },
    { url: "http://host", notificationSecret: "whsec_hunter2!" },
    { url: "http://host", notificationSecret: "" },
  ]) {
    assert.throws(
      () => new Forebay(options),
      (failure) => failure instanceof TypeError && !failure.message.includes("hunter2"),
    );
  }
});
