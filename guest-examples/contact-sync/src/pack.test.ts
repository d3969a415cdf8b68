import assert from "node:assert/strict";
import { test } from "node:test";

import { TestHost, event } from "forebay-sdk/testing";

const ada = { name: "Ada", email: "ada@example.com", phone: null };
const inCrm = (edits = {}) => ({ id: "c1", fields: { ...ada, ...edits } });
const inApp = (edits = {}) => ({ id: "a1", fields: { ...ada, ...edits } });
const link = (edits = {}) => ({ crm: inCrm(edits), app: inApp(edits) });

const page = (...contacts: object[]) => ({ json: { contacts, cursor: "next", has_more: false } });
const results = (...results: object[]) => ({ json: { results } });
const NOT_FOUND = { error: "not_found" };

const tick = event({}, { trigger: "schedule", route: "sync", sourceKey: "sync" });
const createHost = () => new TestHost<{ crm: string }>();
const linkedHost = () => createHost().putRecord("crm/c1", link()).putRecord("app/a1", link());

/** Runs a round in which the search for deletions finds Ada on both sides. */
function runRound(host: TestHost) {
  return host.respond("crm", 200, results(inCrm())).respond("app", 200, results(inApp())).flow(tick);
}

/** Returns the destination, the action and the inputs of each write. */
function writes(host: TestHost) {
  const sent = host.requests.filter(({ path }) => /upsert|delete/.test(path));
  return sent.map((it) => [it.to, it.path.split("/").at(-1), ...it.json<{ inputs: object[] }>().inputs]);
}

test("a copy does not come back, even if the API has reformatted it", async () => {
  const copy = { ...inApp({ name: "ADA" }), copy_of: "c1" };
  const host = createHost().respond("crm", 200, page(inCrm())).respond("app", 200, results(copy));
  await runRound(host.respond("app", 200, page(copy)));
  assert.deepEqual(writes(host), [["app", "upsert", { copy_of: "c1", fields: ada }]]);
  assert.deepEqual(host.state(), { crm: "next", app: "next" });
});

test("edits of different fields are merged, and the CRM wins the same field", async () => {
  const merged = { name: "Ada King", phone: "555" };
  const host = linkedHost()
    .respond("crm", 200, page(inCrm({ name: "Ada King" })))
    .respond("app", 200, results(inApp(merged)))
    .respond("app", 200, page(inApp(merged)))
    .respond("crm", 200, results(inCrm(merged)));
  await runRound(host);
  assert.deepEqual(writes(host), [
    ["app", "upsert", { id: "a1", fields: { name: "Ada King" } }],
    ["crm", "upsert", { id: "c1", fields: { phone: "555" } }],
  ]);
  assert.deepEqual(host.records.get("crm/c1"), link(merged));
});

test("a rejected contact does not hold up the others", async () => {
  const host = createHost()
    .respond("crm", 200, page({ id: "c0", fields: { email: "@" } }, inCrm()))
    .respond("app", 200, results({ error: "invalid_email" }, inApp()));
  await runRound(host.respond("app", 200, page()));
  assert.deepEqual([...host.records.keys()], ["app/a1", "crm/c1"]);
  assert.equal(host.state()?.crm, "next");
});

test("a copy that a failed run has not recorded is linked, and not copied again", async () => {
  const host = createHost().respond("crm", 200, page()).respond("app", 200, page(inApp())).respond("crm", "failed");
  await assert.rejects(host.flow(tick), { class: "rejected" });
  assert.deepEqual(host.state(), { crm: "next" });

  host.respond("crm", 200, page({ ...inCrm(), copy_of: "a1" })).respond("app", 200, results(inApp()));
  await runRound(host.respond("app", 200, page(inApp())));
  assert.deepEqual(writes(host), [["crm", "upsert", { copy_of: "a1", fields: ada }]]);
  assert.deepEqual(host.records.get("app/a1"), link());
});

test("a restored copy whose original is gone is a new contact", async () => {
  const host = createHost()
    .respond("crm", 200, page({ ...inCrm(), copy_of: "a0" }))
    .respond("app", 200, results(NOT_FOUND))
    .respond("app", 200, results(inApp()));
  await runRound(host.respond("app", 200, page()));
  assert.deepEqual(writes(host), [["app", "upsert", { copy_of: "c1", fields: ada }]]);
});

test("a cancelled run records what it has written", async () => {
  const host = createHost().respond("crm", 200, page(inCrm()));
  const run = await host.respond("app", 200, { ...results(inApp()), delayMs: 1_000 }).begin(tick);
  await assert.rejects(run.cancel().finish(), { class: "cancelled" });
  assert.deepEqual(host.records.get("crm/c1"), link());
});

test("a deletion wins over an edit", async () => {
  const host = linkedHost()
    .respond("crm", 200, page())
    .respond("app", 200, page(inApp({ phone: "555" })))
    .respond("crm", 200, results(NOT_FOUND))
    .respond("crm", 200, results(NOT_FOUND))
    .respond("app", 200, results({ id: "a1" }));
  await host.flow(tick);
  assert.deepEqual(writes(host).at(-1), ["app", "delete", { id: "a1" }]);
  assert.equal(host.records.size, 0);
});

test("a contact that cannot be read is not deleted", async () => {
  const host = linkedHost().respond("crm", 200, page()).respond("app", 200, page());
  await host.respond("crm", 200, results({ error: "forbidden" })).respond("app", 200, results(inApp())).flow(tick);
  assert.deepEqual(writes(host), []);
  assert.equal(host.records.size, 2);
});
