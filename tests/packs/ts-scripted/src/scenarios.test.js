import assert from "node:assert/strict";
import { test } from "node:test";

import { TestHost, event } from "forebay-sdk/testing";

import scenarios from "../../scenarios.json";

for (const [name, { ops, responses, requests, result }] of Object.entries(scenarios)) {
  test(name, async () => {
    const host = new TestHost();
    for (const { status, headers, after_ms } of responses) host.respond("api", status, { headers, delayMs: after_ms });
    const run = await host.begin(event({ json: { key: "k", ops } }));
    if (result === "cancelled") run.cancel();
    const actual = await run.finish().then(({ note }) => JSON.parse(note), (error) => error.class ?? error.message);
    assert.deepEqual([host.requests.map(({ path }) => path), actual], [requests, result]);
  });
}

test("`setState` throws in a pack without `[state]`", async () => {
  await assert.rejects(new TestHost().flow(event({ json: { ops: [{ set_state: "a" }] } })), /add `\[state\]`/);
});

test("a burst is collected, and a later event replaces its run and aborts its read", async () => {
  const host = new TestHost().respond("api", 200, { delayMs: 5_000 }).respond("api", 200, { body: "ok" });
  const rules = { collect: { quiet: 2_000, maxWait: 30_000 }, whenRunning: "replace" };
  const fields = { trigger: "start", route: "child", sourceKey: "k", ...rules };
  const begin = (n) => host.begin(event({ json: { n, ops: ["events", { call: { path: "/" } }] } }, fields));
  const replaced = await begin(1);
  await host.advance(2_000);
  const [first, second] = [await begin(2), await begin(3)];
  assert.deepEqual([replaced.status, host.requests[0].isAborted, first.status], ["cancelled", true, "queued"]);
  assert.deepEqual(JSON.parse((await first.finish()).note), ["events 2 3", "200 ok"]);
  assert.deepEqual([second.output.note, host.elapsedMs], [`collected by ${first.id}`, 4_000]);
});
