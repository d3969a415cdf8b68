import assert from "node:assert/strict";
import { test } from "node:test";

import { TestHost, event } from "forebay-sdk/testing";

const tick = event({}, { trigger: "schedule", route: "sync", sourceKey: "sync" });
const user = { json: { login: "ada" } };
const statements = (host: TestHost) => host.requests.filter(({ to }) => to === "app").map((it) => [it.path, it.json()]);

/** Returns a host that knows issue 3, and whose Gitea lists nothing but announces `total` issues. */
function createHost(total: number) {
  const host = new TestHost().putRecord("issue/3", {});
  for (let pass = 0; pass < 4; pass++) {
    host.respond("gitea", 200, user).respond("gitea", 200, { json: [], headers: { "x-total-count": total } });
  }
  return host;
}

test("an issue that the round has not seen is deleted", async () => {
  const host = createHost(0);
  await host.respond("app", 200, { json: { rows: [], count: 1 } }).flow(tick);
  assert.deepEqual(statements(host), [["/delete_issue", [{ id: "3" }]]]);
});

test("a round that has missed an issue deletes nothing", async () => {
  const host = createHost(1);
  await host.flow(tick);
  assert.deepEqual(statements(host), []);
});

test("a round that fails deletes nothing", async () => {
  const host = new TestHost().putRecord("issue/3", {}).respond("gitea", 200, user).respond("gitea", 403);
  await assert.rejects(host.flow(tick), /403/);
  assert.deepEqual(statements(host), []);
});

test("clearing one connection leaves the issues of another", async () => {
  const host = new TestHost().connections("gitea", ["work", "home"]);
  host.putRecord("issue/3", {}, { connection: "work" }).putRecord("issue/4", {}, { connection: "home" });
  host.respond("app", 200, { json: { rows: [], count: 1 } });
  await host.flow(event({}, { trigger: "start", route: "clear", connection: "home" }));
  assert.deepEqual(statements(host), [["/delete_issue", [{ id: "4" }]]]);
  assert.deepEqual([host.recordsOf("gitea.1").size, host.recordsOf("gitea.2").size], [1, 0]);
});
