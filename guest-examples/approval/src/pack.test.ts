import assert from "node:assert/strict";
import { test } from "node:test";

import { days, hours, minutes } from "forebay-sdk";
import { TestHost, event } from "forebay-sdk/testing";

const expense = event({ json: { id: "e1", employee: "ada", amount: 120, currency: "EUR", purpose: "a train" } });

function createHost() {
  return new TestHost({ channel: "#expenses", escalation_channel: "#finance" })
    .respond("slack", 200, { json: { ok: true } })
    .respond("slack", 200, { json: { ok: true } })
    .respond("payments", 201, { json: { id: "po_1" } });
}

function click(action_id: string, delayMs: number) {
  return { form: { payload: JSON.stringify({ user: { id: "U1" }, actions: [{ action_id }] }) }, delayMs };
}

/** Returns the channel or path of each request. */
const targets = (host: TestHost) => host.requests.map((sent) => sent.json<{ channel?: string }>().channel ?? sent.path);

test("an approved expense is paid an hour later", async () => {
  const host = createHost().signal("decision", "e1", click("approve", hours(2)));
  const run = await host.begin(expense);
  await host.advance(hours(3) - 1);
  assert.deepEqual(targets(host), ["#expenses"]);
  assert.deepEqual((await run.finish()).result, { status: "paid", by: "U1", payout: "po_1" });
});

test("an expense is escalated after three days", async () => {
  const host = createHost().signal("decision", "e1", click("reject", days(4)));
  assert.deepEqual((await host.flow(expense)).result, { status: "rejected", by: "U1" });
  assert.deepEqual(targets(host), ["#expenses", "#finance"]);
});

test("an expense expires if nobody decides", async () => {
  assert.deepEqual((await createHost().flow(expense)).result, { status: "expired" });
});

test("cancelling the run stops the payout", async () => {
  const host = createHost().signal("decision", "e1", click("approve", 0));
  const run = await host.begin(expense);
  await host.advance(minutes(30));
  await assert.rejects(run.cancel().finish(), { class: "cancelled" });
  assert.deepEqual(targets(host), ["#expenses"]);
});
