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
