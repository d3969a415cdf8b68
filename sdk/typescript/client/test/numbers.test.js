import assert from "node:assert/strict";
import { test } from "node:test";

import { Forebay } from "forebay-sdk/client";

const JSON_TEXT =
  '{"big":[9007199254740993,-9007199254740993,9007199254740992],"safe":9007199254740991,' +
  '"floats":[0.12345678901234566,1e+21],"text":"\\"9007199254740993","__proto__":{"id":12345678901234567890}}';

/** Returns a client whose host answers with this result, and the bodies of its requests. */
function clientOf(result, statuses = ["succeeded"]) {
  const bodies = [];
  async function fetch(_, { body }) {
    const status = statuses[bodies.length];
    bodies.push(body);
    return new Response(`{"id":"run_1","status":"${status}","progress":${result},"result":${result}}`);
  }
  return { forebay: new Forebay({ url: "http://127.0.0.1:1", fetch }), bodies };
}

test("a large integer keeps its digits in both directions", async () => {
  const start = { pack: "p", flow: "f", idempotency_key: "1" };
  const { result } = await clientOf(JSON_TEXT).forebay.runs.start("acme", start);
  assert.deepEqual(result.big, [9007199254740993n, -9007199254740993n, 9007199254740992n]);
  assert.deepEqual([result.safe, result.floats], [9007199254740991, [0.12345678901234566, 1e21]]);
  assert.equal(result.text, '"9007199254740993');

  const { forebay, bodies } = clientOf("null");
  await forebay.runs.start("acme", { ...start, input: result });
  assert.ok(bodies[0].includes(JSON_TEXT), bodies[0]);
});

test("a change in the last digit of a run's progress is seen", async () => {
  const event = (status, index) =>
    `event: run\ndata: {"id":"run_1","status":"${status}","progress":1000000000000000000${index + 1}}\n\n`;
  const headers = { "content-type": "text/event-stream" };
  const fetch = async () => new Response(["running", "running", "succeeded"].map(event).join(""), { headers });
  const { runs } = new Forebay({ url: "http://127.0.0.1:1", fetch });
  const seen = [];
  for await (const { progress } of runs.watch("run_1")) seen.push(progress);
  assert.deepEqual(seen, [10000000000000000001n, 10000000000000000002n, 10000000000000000003n]);
});
