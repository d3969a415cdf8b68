import assert from "node:assert/strict";

import { sync } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const NO_ROWS = { json: { rows: [], count: 1 } };

const createHost = (connector) => new TestHost(connector).connections("mail", ["work", "home"]);
const resultFor = async (host, connection, json = {}) => (await host.flow(event({ json }, { connection }))).result;

test("a request and a child can name another connection", async () => {
  const host = createHost({
    async run(ctx) {
      await ctx.destination("mail").get("");
      await ctx.destination("mail", { connection: "work" }).get("");
      const children = [await ctx.call("child"), await ctx.call("child", null, { connection: "mail.1" })];
      return [ctx.connection, ...children];
    },
    flows: { child: (ctx) => ctx.connection },
  });
  host.respond("mail", 200).respond("mail", 200);
  assert.deepEqual(await resultFor(host, "home"), ["mail.2", "mail.2", "mail.1"]);
  assert.deepEqual(host.requests.map(({ connection }) => connection), ["mail.2", "mail.1"]);
});

test("a run of the tenant never guesses between connections", async () => {
  const host = createHost({
    async run(ctx) {
      const steps = [ctx.destination("mail").get(""), ctx.start("child", null, { connection: "shop" })];
      return [ctx.connection, ...(await Promise.all(steps.map((step) => step.catch(({ code }) => code))))];
    },
  });
  assert.deepEqual(await resultFor(host), [null, "refused", "refused"]);
});

test("connections share only the tenant's records", async () => {
  const host = createHost({
    async run(ctx) {
      const counts = [];
      for (const records of [ctx.records, ctx.tenantRecords]) {
        counts.push(((await records.get("count"))?.value ?? 0) + 1);
        await records.put("count", counts.at(-1));
      }
      return counts;
    },
  });
  assert.deepEqual(await resultFor(host, "work"), [1, 1]);
  assert.deepEqual(await resultFor(host, "home"), [1, 2]);
});

/** The input of each run says what to do, and which statement the sync executes. */
function createSyncHost() {
  const execute = (ctx, rows) => ctx.destination("db").execute(ctx.event.json().statement, rows);
  const items = sync({
    name: "item",
    page: async () => ({ records: [] }),
    key: (item) => item.id,
    version: () => null,
    row: (item) => item,
    save: execute,
    delete: (ctx, keys) => execute(ctx, keys.map((id) => ({ id }))),
  });
  return createHost({
    async run(ctx) {
      const { action } = ctx.event.json();
      if (action !== "save") return items[action](ctx);
      await items.save(ctx, { id: 1 });
      await ctx.destination("db").execute("without", { id: 0 });
    },
  });
}

test("only a sync's own statements need the connection", async () => {
  const host = createSyncHost().respond("db", 200, NO_ROWS).respond("db", 200, NO_ROWS);
  await resultFor(host, "home", { action: "save", statement: "with" });
  assert.deepEqual(host.requests.map(({ path }) => path), ["/with", "/without"]);
  for (const action of ["save", "round", "clear"]) {
    await host.advance(1_000);
    const run = resultFor(host, "home", { action, statement: "without" });
    await assert.rejects(run, /statement `without` has no `:connection`.*`mail.1`/);
  }
  assert.equal(host.requests.length, 2);
});

test("a sync that the tenant runs uses the records of its only connection", async () => {
  const items = sync({
    name: "item",
    page: async (ctx) => ({ records: ctx.event.json().list }),
    key: (id) => id,
    version: () => null,
    row: (id) => ({ id }),
    save() {},
    delete() {},
  });
  const host = new TestHost({
    async run(ctx) {
      await ctx.records.put("own", 1);
      return ctx.event.json().list ? items.round(ctx) : items.clear(ctx);
    },
  });
  host.connections("mail", ["work"]).putRecord("item/1", {}, { connection: "work" });
  assert.equal((await resultFor(host, undefined, { list: [2] })).deleted, 1);
  assert.deepEqual([[...host.records.keys()], host.recordsOf("mail.1").has("item/2")], [["own"], true]);
  await resultFor(host);
  assert.equal(host.recordsOf("mail.1").size, 0);
});

test("clear deletes the rows and records of one connection in pages", async () => {
  const host = createSyncHost().putRecord("item/1", {}, { connection: "work" });
  const keys = [...Array.from({ length: 251 }, (_, id) => `item/${id}`), "sync:item/gone/a", "sync:item/past/b", "own"];
  for (const key of keys) host.putRecord(key, {}, { connection: "home" });
  for (let page = 0; page < 3; page++) host.respond("db", 200, NO_ROWS);
  await resultFor(host, "home", { action: "clear", statement: "with" });
  assert.deepEqual(host.requests.map((request) => request.json().length), [250, 1, 1]);
  assert.deepEqual(["mail.1", "mail.2"].map((id) => [...host.recordsOf(id).keys()]), [["item/1"], ["own"]]);
});
