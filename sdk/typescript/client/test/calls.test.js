import assert from "node:assert/strict";
import { test } from "node:test";

import { Forebay } from "forebay-sdk/client";

import { collect, error, feed, scripted } from "./server.js";

function run(status, fields = {}) {
  return { id: "run_1", status, error: null, waiting: null, progress: null, ...fields };
}

test("each method makes its request", async (t) => {
  const { url, requests } = await scripted(t, Array(14).fill({ items: [], next: null }));
  const forebay = new Forebay({ url: `${url}/forebay/`, token: "secret\n" });
  await forebay.tenants.create("acme");
  await forebay.tenants.delete("acme");
  await collect(forebay.connections.list("acme"));
  await forebay.connections.get("acme", "crm");
  await forebay.connections.link("acme", "crm", { origin: "*" });
  await forebay.connections.submit("acme", "crm", { key: "k" });
  await forebay.connections.delete("acme", "crm");
  await forebay.runs.start("acme", { pack: "p", flow: "f", idempotency_key: "1" });
  await forebay.runs.get("a/b?c");
  await forebay.runs.cancel("run_1");
  await forebay.runs.signal("acme", { pack: "p", name: "n", idempotency_key: "2" });
  await forebay.messages.send("acme", { type: "t", body: 1, idempotency_key: "3" });
  await forebay.schedules.list("acme", "p", { connection: "work" });
  await forebay.schedules.update("acme", "p", { name: "s", time_zone: "CET" });
  assert.deepEqual(
    requests.map(({ line, body }) => `${line} ${JSON.stringify(body) ?? ""}`.trim()),
    [
      "PATCH /forebay/api/v1/tenants/acme {}",
      "DELETE /forebay/api/v1/tenants/acme",
      "GET /forebay/api/v1/connections?tenant=acme&limit=100",
      "GET /forebay/api/v1/connections/crm?tenant=acme",
      'POST /forebay/api/v1/connections/crm/links?tenant=acme {"origin":"*"}',
      'PUT /forebay/api/v1/connections/crm?tenant=acme {"fields":{"key":"k"}}',
      "DELETE /forebay/api/v1/connections/crm?tenant=acme",
      'POST /forebay/api/v1/runs?tenant=acme {"pack":"p","flow":"f","idempotency_key":"1"}',
      "GET /forebay/api/v1/runs/a%2Fb%3Fc",
      "POST /forebay/api/v1/runs/run_1/cancel",
      'POST /forebay/api/v1/signals?tenant=acme {"pack":"p","name":"n","idempotency_key":"2"}',
      'POST /forebay/api/v1/messages?tenant=acme {"type":"t","body":1,"idempotency_key":"3"}',
      "GET /forebay/api/v1/packs/p/schedules/acme?connection=work",
      'PATCH /forebay/api/v1/packs/p/schedules/acme {"name":"s","time_zone":"CET"}',
    ],
  );
  assert.ok(requests.every(({ headers }) => headers.authorization === "Bearer secret"));
});

test("the calls about a connection can name it", async (t) => {
  const { forebay, requests } = await scripted(t, Array(5).fill({ items: [], next: null }));
  const connection = "work";
  await collect(forebay.connections.list("acme", { app: "crm", status: "removed" }));
  await forebay.connections.get("acme", "crm", { connection });
  await forebay.connections.link("acme", "crm", { origin: "*" }, { connection });
  await forebay.connections.submit("acme", "crm", { key: "k" }, { connection, sameAccount: false });
  await forebay.connections.delete("acme", "crm", { connection: "crm.2", erase: true });
  assert.deepEqual(
    requests.map(({ line, body }) => `${line} ${JSON.stringify(body) ?? ""}`.trim()),
    [
      "GET /api/v1/connections?tenant=acme&app=crm&status=removed&limit=100",
      "GET /api/v1/connections/crm?tenant=acme&connection=work",
      'POST /api/v1/connections/crm/links?tenant=acme&connection=work {"origin":"*"}',
      'PUT /api/v1/connections/crm?tenant=acme&connection=work {"fields":{"key":"k"},"same_account":false}',
      "DELETE /api/v1/connections/crm?tenant=acme&connection=crm.2&erase=true",
    ],
  );
});

test("a key that is not kept has a reason, unlike other errors", async (t) => {
  const taken = { code: "conflict", message: "why", reason: "account_taken" };
  const refuse = (response) => response.writeHead(409).end(JSON.stringify({ error: taken }));
  const { forebay } = await scripted(t, [refuse, error(409, "conflict")]);
  await assert.rejects(forebay.connections.submit("acme", "crm", { key: "k" }), { status: 409, ...taken });
  await assert.rejects(forebay.connections.submit("acme", "crm", { key: "k" }), { reason: undefined });
});

test("a run is not found for another tenant, and stays as it is", async (t) => {
  const calls = [
    (runs, options) => runs.get("run_1", options),
    (runs, options) => runs.wait("run_1", options),
    (runs, options) => collect(runs.watch("run_1", options)),
    async (runs, options) => (await collect(runs.follow("run_1", options))).map(({ run }) => run),
    (runs, options) => runs.createToken("run_1", options),
    (runs, options) => runs.cancel("run_1", options),
    (runs, options) => runs.resolve("run_1", { step: 0, attempt: 1 }, { as: "retry" }, options),
  ];
  const own = run("succeeded", { tenant: "acme" });
  const hidden = [run("succeeded", { tenant: "other" }), error(404, "not_found"), error(403, "forbidden")];
  const reply = (response) =>
    response.req.url.endsWith("/events") ? feed([["run", own]])(response) : response.end(JSON.stringify(own));
  for (const call of calls) {
    const { forebay, requests } = await scripted(t, [...hidden, own, reply]);
    for (const _ of hidden) {
      await assert.rejects(call(forebay.runs, { tenant: "acme" }), { code: "not_found", message: /has no such run/ });
    }
    await assert.rejects(call(forebay.runs, { tenant: undefined }), TypeError);
    assert.deepEqual(
      requests.map(({ line }) => line),
      Array(3).fill("GET /api/v1/runs/run_1"),
    );
    assert.deepEqual([await call(forebay.runs, { tenant: "acme" })].flat(), [own]);
  }
});

test("each held step is resolved once, and only for the attempt that was listed", async (t) => {
  const waiting = (...steps) => ({ reason: "uncertain", held: steps.map((step) => ({ step, attempt: 2 })) });
  const items = [run("waiting", { waiting: waiting(0, 3) }), run("retrying", { waiting: { reason: "retry" } })];
  const replies = [{ items, next: null }, error(409, "not_uncertain"), run("queued"), run("queued")];
  const { forebay, requests } = await scripted(t, replies);
  assert.equal(await forebay.runs.resolveAll("acme", "retry", { flow: "f" }), 1);
  await forebay.runs.resolve("run_1", { step: 1, attempt: 1 }, { as: "published", response: { body: [7] } });
  await assert.rejects(forebay.runs.resolve("run_1", { as: "retry" }), TypeError);
  assert.deepEqual(
    requests.map(({ line, body }) => `${line} ${JSON.stringify(body) ?? ""}`.trim()),
    [
      "GET /api/v1/runs?flow=f&stuck=true&tenant=acme&limit=100",
      'POST /api/v1/runs/run_1/resolve {"as":"retry","step":3,"attempt":2}',
      'POST /api/v1/runs/run_1/resolve {"as":"retry","step":0,"attempt":2}',
      'POST /api/v1/runs/run_1/resolve {"as":"published","response":{"body":[7]},"step":1,"attempt":1}',
    ],
  );
});

test("a missing tenant never selects all tenants, the default one or another path", async (t) => {
  const { forebay, requests } = await scripted(t, []);
  for (const tenant of [undefined, null, "", ".."]) {
    assert.throws(() => forebay.runs.list(tenant), TypeError);
    assert.throws(() => forebay.connections.list(tenant), TypeError);
    await assert.rejects(forebay.runs.start(tenant, { pack: "p", flow: "f" }), TypeError);
    await assert.rejects(forebay.tenants.delete(tenant), TypeError);
  }
  assert.equal(requests.length, 0);
});

test("only what may be missing is no error", async (t) => {
  const notFound = error(404, "not_found");
  const fromProxy = (response) => response.writeHead(404).end("<html>");
  const { forebay } = await scripted(t, [notFound, notFound, notFound, notFound, fromProxy]);
  assert.equal(await forebay.connections.get("acme", "crm"), null);
  await forebay.connections.delete("acme", "crm");
  await forebay.tenants.delete("acme");
  await assert.rejects(forebay.runs.get("run_1"), { code: "not_found" });
  await assert.rejects(forebay.tenants.delete("acme"), { code: "unexpected_response" });
});

test("a list follows its cursor past an empty page, and stays in its tenant", async (t) => {
  const { forebay, lines } = await scripted(t, [
    { items: [1, 2], next: "a" },
    { items: [], next: "b" },
    error(503, "busy"),
    { items: [3], next: null },
  ]);
  const filter = { status: "failed", pack: undefined, tenant: "other" };
  assert.deepEqual(await collect(forebay.runs.list("acme", filter)), [1, 2, 3]);
  const list = "GET /api/v1/runs?status=failed&tenant=acme&";
  assert.deepEqual(
    lines(),
    ["", "after=a&", "after=b&", "after=b&"].map((after) => `${list}${after}limit=100`),
  );
});

test("a list ends at its limit", async (t) => {
  const { forebay, lines } = await scripted(t, [
    { items: [1, 2], next: "a" },
    { items: [3], next: "b" },
  ]);
  assert.deepEqual(await collect(forebay.runs.list("acme", { limit: 3 })), [1, 2, 3]);
  assert.deepEqual(lines(), ["GET /api/v1/runs?limit=3&tenant=acme", "GET /api/v1/runs?limit=1&tenant=acme&after=a"]);
});

test("wait returns a run however it has ended", async (t) => {
  for (const status of ["succeeded", "ignored", "failed", "cancelled"]) {
    const { forebay } = await scripted(t, [run(status)]);
    assert.deepEqual(await forebay.runs.wait("run_1"), run(status));
  }
});

test("wait asks again after a pause if the host answers early", async (t) => {
  const { forebay, lines } = await scripted(t, [run("cancelling"), run("cancelled")]);
  t.mock.method(performance, "now", () => 0);
  const timers = t.mock.method(globalThis, "setTimeout");
  assert.equal((await forebay.runs.wait("run_1")).status, "cancelled");
  assert.deepEqual(lines(), Array(2).fill("GET /api/v1/runs/run_1?wait_ms=30000"));
  // The time limit of each attempt includes its wait.
  const delays = timers.mock.calls.map((call) => call.arguments[1]);
  assert.ok(delays.includes(1_000) && delays.includes(65_000), String(delays));
});

test("watch yields each change once, through an outage, and ends with the run", async (t) => {
  const changes = [
    run("queued"),
    run("waiting", { waiting: { reason: "request" } }),
    run("waiting", { waiting: { reason: "connection_rejected" } }),
    run("waiting", { waiting: { reason: "connection_rejected" }, progress: { pages: 1 } }),
    run("failed", { error: { class: "rejected" } }),
  ];
  const successor = { ...changes[1], execution_id: "run_2" };
  const states = (...runs) => feed([["emit", { name: "n" }], ...runs.map((run) => ["run", run])]);
  const replies = [states(...changes.slice(0, 2), successor), error(503, "not_serving"), states(...changes.slice(1))];
  const { forebay, lines } = await scripted(t, replies);
  assert.deepEqual(await collect(forebay.runs.watch("run_1")), changes);
  assert.deepEqual(
    lines(),
    ["", "?cursor=4", "?cursor=4"].map((query) => `GET /api/v1/runs/run_1/events${query}`),
  );
});

test("an abort ends a watch", async (t) => {
  const controller = new AbortController();
  const { forebay } = await scripted(t, [feed([["run", run("running")]]), () => controller.abort()]);
  await assert.rejects(collect(forebay.runs.watch("run_1", { signal: controller.signal })), { name: "AbortError" });
});
