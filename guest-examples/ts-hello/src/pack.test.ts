import assert from "node:assert/strict";
import { test } from "node:test";

import { TestHost, event } from "forebay-sdk/testing";

test("a reminder greets later", async () => {
  const host = new TestHost();
  await host.flow(event({ json: { kind: "reminder", subject: "world", after_ms: 5 } }));
  const [output] = await host.advance(5);
  assert.equal(output.note, "hello again, world");
});
