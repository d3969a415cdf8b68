import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { Forebay, followRun } from "forebay-sdk/client";

import { collect, error, feed, scripted } from "./server.js";

const FEED = "GET /api/v1/runs/run_1/events";

const run = (status) => ["run", { id: "run_1", status }];
const ofStep = (step) => ({ stream: "answer", execution_id: "run_1", step, attempt: 1 });
const chunk = (text, step = 0) => ["chunk", { ...ofStep(step), text }];
const reset = (step = 0) => ["reset", ofStep(step)];
const end = (complete, step = 0) => ["end", { ...ofStep(step), complete }];
const emit = (value) => ["emit", { name: "found", value }];
const stayOpen = () => {};

function summarize(events) {
  return events.map(({ type, run, value, id, state, text }) =>
    type === "response" ? `${id} ${state} ${text}`.trim() : (run?.status ?? value ?? type),
  );
}

test("a response is yielded as a whole, and another attempt replaces it", async (t) => {
  const events = [emit(7), chunk("a"), chunk("b"), reset(), chunk("c"), ["later", {}], end(true), run("succeeded")];
  const { forebay, lines } = await scripted(t, [feed(events)]);
  assert.deepEqual(summarize(await collect(forebay.runs.follow("run_1", { stream: "answer" }))), [
    7,
    "run_1/0 arriving a",
    "run_1/0 arriving ab",
    "run_1/0 arriving",
    "run_1/0 arriving c",
    "run_1/0 complete c",
    "succeeded",
  ]);
  assert.deepEqual(lines(), [`${FEED}?stream=answer`]);
});

test("the requests of one stream stay apart, and a failed one is discarded", async (t) => {
  const replayed = ["chunk", { ...ofStep(0), execution_id: "run_2", text: "z" }];
  const events = [chunk("a"), chunk("x", 1), replayed, chunk("b"), end(false, 1), end(true), run("cancelled")];
  const { forebay } = await scripted(t, [feed(events)]);
  assert.deepEqual(summarize(await collect(forebay.runs.follow("run_1"))).slice(1, -1), [
    "run_1/1 arriving x",
    "run_2/0 arriving z",
    "run_1/0 arriving ab",
    "run_1/1 discarded",
    "run_1/0 complete ab",
  ]);
});

test("a model's events are parsed wherever the chunks are cut, and a reset drops half of one", async (t) => {
  const body = 'data: {"word":"é😀"}\r\n\r\n: ping\n\nevent: delta\ndata: {"id":9007199254740993}\n\ndata: [DONE]\n\n';
  const abandoned = [chunk('data: {"word":"old"}\n\ndata: {"wo'), reset()];
  const { forebay } = await scripted(t, [feed([...abandoned, ...[...body].map((text) => chunk(text)), run("failed")])]);
  const events = await collect(forebay.runs.follow("run_1"));
  assert.deepEqual([events[0].messages, events[1].messages, events[2].messages], [[{ word: "old" }], [], []]);
  assert.deepEqual(events.at(-2).messages, [{ word: "é😀" }, { id: 9007199254740993n }]);
  assert.equal(events.at(-2).text, body);
});

test("the feed itself may be cut inside a character", async () => {
  const text = 'event: emit\ndata: {"value":"é😀"}\n\nevent: run\ndata: {"status":"succeeded"}\n\n';
  const bytes = Array.from(new TextEncoder().encode(text), (byte) => Uint8Array.of(byte));
  const headers = { "content-type": "text/event-stream" };
  const fetch = async () => new Response(ReadableStream.from(bytes), { headers });
  assert.deepEqual(summarize(await collect(followRun("http://127.0.0.1:1", { fetch }))), ["é😀", "succeeded"]);
});

test("a feed resumes after its last whole event, however the connection has ended", async (t) => {
  const halfAnEvent = (response) => response.write('event: chunk\nid: 2\ndata: {"te', () => response.socket.end());
  const { forebay, lines } = await scripted(t, [
    feed([chunk("a")], { finish: halfAnEvent }),
    error(503, "busy"),
    feed([chunk("b")], { first: 2 }),
    feed([end(true), run("succeeded")], { first: 3 }),
  ]);
  assert.deepEqual(summarize(await collect(forebay.runs.follow("run_1"))), [
    "run_1/0 arriving a",
    "run_1/0 arriving ab",
    "run_1/0 complete ab",
    "succeeded",
  ]);
  assert.deepEqual(lines(), [FEED, `${FEED}?cursor=1`, `${FEED}?cursor=1`, `${FEED}?cursor=2`]);
});

test("a silent connection is replaced, but not because its reader is slow", async (t) => {
  const timers = t.mock.method(globalThis, "setTimeout");
  const cleared = t.mock.method(globalThis, "clearTimeout");
  const isPending = ({ result }) => !cleared.mock.calls.some((call) => call.arguments[0] === result);
  const silences = () => timers.mock.calls.filter((call) => call.arguments[1] === 50_000 && isPending(call));
  const { forebay, lines } = await scripted(t, [feed([emit(1)], { finish: stayOpen }), feed([run("succeeded")])]);
  const events = forebay.runs.follow("run_1");
  await events.next();
  assert.equal(silences().length, 0);
  const next = events.next();
  await new Promise(setImmediate);
  silences()[0].arguments[0]();
  assert.equal((await next).value.run.status, "succeeded");
  await events.return();
  assert.deepEqual(lines(), [FEED, `${FEED}?cursor=1`]);
});

test("without retries, a feed still outlasts the connections that the host ends", async (t) => {
  const { url, requests } = await scripted(t, [feed([run("running")]), feed([run("waiting")]), feed([])]);
  const { runs } = new Forebay({ url, retryForMs: 0 });
  await assert.rejects(collect(runs.follow("run_1")), { name: "UnreachableError" });
  assert.equal(requests.length, 3);
});

test("after a stale cursor, the feed starts again and doubles no text", async (t) => {
  const again = feed([chunk("a"), run("succeeded")]);
  const { forebay, lines } = await scripted(t, [feed([chunk("a")]), error(410, "cursor_expired"), again]);
  assert.deepEqual(summarize(await collect(forebay.runs.follow("run_1"))), [
    "run_1/0 arriving a",
    "run_1/0 discarded",
    "restart",
    "run_1/0 arriving a",
    "succeeded",
  ]);
  assert.deepEqual(lines(), [FEED, `${FEED}?cursor=1`, FEED]);
});

test("a lasting error is thrown, even if it first comes as an event", async (t) => {
  const asEvent = (response) => response.end('event: error\ndata: {"error":{"code":"unknown_stream"}}\n\n');
  for (const [code, ...replies] of [
    ["unknown_stream", feed([run("running")], { finish: asEvent }), error(404, "unknown_stream")],
    ["forbidden", error(403, "forbidden")],
    ["cursor_expired", error(410, "cursor_expired")],
    ["unexpected_response", (response) => response.end("<html>")],
    ["unexpected_response", { status: "succeeded" }],
  ]) {
    const { forebay, requests } = await scripted(t, replies);
    await assert.rejects(collect(forebay.runs.follow("run_1")), { name: "ApiError", code });
    assert.equal(requests.length, replies.length);
  }
});

test("the connection is closed when the run fails, the reader leaves or its signal is aborted", async (t) => {
  for (const how of ["failed", "leave", "abort"]) {
    let closed;
    const finish = (response) => (closed = once(response, "close"));
    const { forebay } = await scripted(t, [feed([run("running"), run("failed")], { finish })]);
    const controller = new AbortController();
    const seen = [];
    try {
      for await (const event of forebay.runs.follow("run_1", { signal: controller.signal })) {
        seen.push(event.run.status);
        if (how === "leave") break;
        if (how === "abort") controller.abort("reason");
      }
    } catch (reason) {
      seen.push(reason);
    }
    assert.deepEqual(seen, ["running", ...{ failed: ["failed"], leave: [], abort: ["reason"] }[how]]);
    await closed;
  }
});

test("a browser renews its token and goes on, with requests that need no preflight", async (t) => {
  const expired = error(401, "token_expired");
  const replies = [feed([chunk("a")]), expired, feed([chunk("b")], { first: 2 }), expired, feed([run("succeeded")])];
  const { url, requests, lines } = await scripted(t, replies);
  let count = 0;
  const renew = async () => `${url}/hooks/runs/run_1/events?token=${++count}`;
  const events = await collect(followRun(renew, { run: "run_2" }));
  assert.deepEqual(summarize(events), ["run_1/0 arriving a", "run_1/0 arriving ab", "succeeded"]);
  assert.deepEqual(
    lines().map((line) => line.replace("GET /hooks/runs/run_2/events?token=", "")),
    ["1", "1&cursor=1", "2&cursor=1", "2&cursor=2", "3&cursor=2"],
  );
  assert.ok(requests.every(({ headers }) => !headers["content-type"] && !headers.authorization));
});

test("an expired token is an error if there is no other, or that has expired too", async (t) => {
  const { url, requests } = await scripted(t, Array(3).fill(error(401, "token_expired")));
  await assert.rejects(collect(followRun(url)), { code: "token_expired" });
  await assert.rejects(collect(followRun(() => url)), { code: "token_expired" });
  assert.equal(requests.length, 3);
});

test("a new token that expires during an outage is renewed too", async (t) => {
  const expired = error(401, "token_expired");
  const { url } = await scripted(t, [expired, error(503, "not_serving"), expired, feed([run("succeeded")])]);
  assert.deepEqual(summarize(await collect(followRun(() => url))), ["succeeded"]);
});

test("a signal ends the wait for a URL", { timeout: 5_000 }, async (t) => {
  const { url } = await scripted(t, [error(401, "token_expired")]);
  for (const urls of [[], [url]]) {
    const controller = new AbortController();
    const getUrl = () => urls.shift() ?? new Promise(() => setImmediate(() => controller.abort("reason")));
    await assert.rejects(collect(followRun(getUrl, { signal: controller.signal })), (reason) => reason === "reason");
  }
});

test("an error does not quote the token", async (t) => {
  const { url } = await scripted(t, [(response) => response.destroy()]);
  const failure = await collect(followRun(`${url}/?token=secret`, { retryForMs: 0 })).catch((failure) => failure);
  assert.equal(failure.name, "UnreachableError");
  assert.doesNotMatch(failure.message, /secret/);
});
