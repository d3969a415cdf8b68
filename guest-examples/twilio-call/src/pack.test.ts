import assert from "node:assert/strict";
import { test } from "node:test";

import { TestHost, event } from "forebay-sdk/testing";

const call = event({ form: { CallSid: "CA1", From: "+15005550006", CallStatus: "ringing" } });
const contact = { id: "7", name: "Tom & Jerry", manager_phone: "+15005550101" };
const createHost = () => new TestHost().respond("crm", 200, { json: contact }).respond("crm", 201);

test("a known caller is connected, and the call is logged when it ends", async () => {
  const host = createHost();
  const run = await host.begin(call);
  const [url] = run.callbacks;
  assert.equal(host.requests[0].path, "/contacts?phone=%2B15005550006");
  assert.equal(run.response?.header("content-type"), "text/xml");
  assert.ok(run.response?.text().includes("Hello Tom &#38; Jerry."));
  assert.ok(run.response?.text().includes(`<Number statusCallback="${url}">+15005550101</Number>`));

  host.callback(url, { form: { CallStatus: "completed", CallDuration: 42 } });
  assert.deepEqual((await run.finish()).result, { status: "completed" });
  assert.deepEqual(host.requests[1].json(), { call: "CA1", status: "completed", seconds: 42 });
});

test("a call is logged even if Twilio does not report its end", async () => {
  assert.deepEqual((await createHost().flow(call)).result, { status: "unreported" });
});

test("an unknown caller gets the route's fallback", async () => {
  const run = await new TestHost().respond("crm", 404).begin(call);
  assert.deepEqual([run.status, run.response], ["succeeded", undefined]);
});
