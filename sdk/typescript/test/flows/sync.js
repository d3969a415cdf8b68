// What depends on time or on JavaScript's values. tests/e2e/packs/examples/paged_sync.rs has the rest, for both SDKs.
import assert from "node:assert/strict";

import { Failure, days, hours, sync } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

/** Logs the keys of each write of a run's records, and the number of keys of each read. */
function logCalls(ctx) {
  const records = Object.getPrototypeOf(ctx.records);
  const { write, getMany } = records;
  records.write = function (changes) {
    const list = [...changes];
    console.log(JSON.stringify({ written: list.map(({ key }) => key) }));
    return write.call(this, list);
  };
  records.getMany = function (keys) {
    console.log(JSON.stringify({ read: keys.length }));
    return getMany.call(this, keys);
  };
}

/** The input of each run says what to do. The table is left out, so only the records change. */
function createHost(overrides) {
  const items = sync({
    name: "item",
    page: async (ctx) => ({ records: ctx.event.json().list }),
    key: (item) => item.id,
    version: (item) => item.version,
    row: (item) => ({ name: item.name }),
    save() {},
    delete() {},
    ...overrides,
  });
  const host = new TestHost({
    run(ctx) {
      const { save, remove, logsCalls } = ctx.event.json();
      if (logsCalls) logCalls(ctx);
      if (save) return items.save(ctx, save);
      return remove ? items.delete(ctx, remove.id, remove.version) : items.round(ctx);
    },
  });
  const run = async (json) => (await host.flow(event({ json }))).result;
  return { host, run, name: () => host.records.get("item/1")?.name };
}

test("versions are compared as numbers and times", async () => {
  const { host, run } = createHost();
  const pairs = [
    ["9", "10"],
    ["9.5", "10.25"],
    [2n ** 60n, 2n ** 60n + 1n],
    ["2027-01-01T02:30:00+02:00", "2027-01-01T02:10:00+01:00"],
    ["2027-01-01T00:00:00Z", "2027-01-01T00:00:00.5Z"],
    ["2027-01-01T00:00:00.1235000Z", "2027-01-01T00:00:00.1239999Z"],
    ["2027-01-01T00:00:00.123Z", "2027-01-01T01:00:00.123001+01:00"],
  ];
  const list = pairs.flatMap(([older, newer], id) => [{ id, version: newer, name: "new" }, { id, version: older }]);
  await run({ list });
  assert.deepEqual(pairs.map((_, id) => host.records.get(`item/${id}`).name), pairs.map(() => "new"));
});

test("a lower version is a lagging listing at first, and later the truth", async () => {
  const { host, run, name } = createHost();
  const list = [{ id: 1, version: 1, name: "old" }];
  await run({ save: { id: 1, version: 2, name: "new" } });
  await host.advance(1_000);
  await run({ list });
  assert.equal(name(), "new");
  await host.advance(hours(1));
  await run({ list });
  assert.equal(name(), "old");
});

test("a deletion keeps out late webhooks, however late", async () => {
  const { host, run, name } = createHost();
  await run({ remove: { id: 1, version: 5 } });
  for (const wait of [6, 2, 400]) {
    await host.advance(days(wait));
    await run({ list: [] });
    await run({ remove: { id: 1, version: 3 } });
    await run({ save: { id: 1, version: 4, name: "late" } });
    assert.equal(name(), undefined, `after ${wait} more days`);
  }
  assert.deepEqual([...host.records.keys()], ["past/1", "seal", "seen", "seen/"].map((key) => `sync:item/${key}`));
  await run({ save: { id: 1, version: 6, name: "restored" } });
  await run({ save: { id: 1, version: 6, name: "edited" } });
  assert.equal(name(), "edited");
});

test("a mass deletion needs confirmation", async () => {
  const items = (count, first = 0) => Array.from({ length: count }, (_, index) => ({ id: first + index }));
  for (const [before, list, missing, isMass] of [
    [2, [], 2, true],
    [20, items(10), 10, true],
    [20, items(20, 100), 20, true],
    [1, [], 1, false],
    [10, items(1), 9, false],
    [21, items(11), 10, false],
  ]) {
    const { run } = createHost();
    await run({ list: items(before) });
    if (isMass) {
      for (const confirm_deletions of [undefined, missing - 1, true]) {
        const { deleted, unconfirmed, complete } = await run({ list, confirm_deletions });
        assert.deepEqual([deleted, unconfirmed, complete], [0, missing, false]);
      }
    }
    const { deleted, unconfirmed, complete } = await run({ list, confirm_deletions: isMass ? missing : 0 });
    assert.deepEqual([deleted, unconfirmed, complete], [missing, undefined, true]);
  }
});

test("a record that is listed without its key keeps its row", async () => {
  const items = Array.from({ length: 20 }, (_, id) => ({ id }));
  for (const keyless of [{}, { id: null }, { id: "" }, { id: {} }]) {
    const { host, run } = createHost();
    await run({ list: items });
    const list = [keyless, keyless, keyless, ...items.slice(3)];
    const { deleted, unconfirmed, complete } = await run({ list });
    assert.deepEqual([deleted, unconfirmed, complete, host.records.has("item/0")], [0, 3, false, true]);
    assert.equal((await run({ list, confirm_deletions: 3 })).deleted, 3);
    assert.equal((await run({ list })).complete, true);
  }
  // A key that is too long still shows that its record is another one.
  const { run } = createHost();
  await run({ list: items });
  assert.equal((await run({ list: [{ id: "k".repeat(600) }, ...items.slice(1)] })).deleted, 1);
});

test("values that are no keys stop only their records", async () => {
  const { host, run } = createHost({ key: (item) => (item.id === "rounded" ? 2 ** 60 : item.id) });
  const ids = [0, 2n ** 60n, "rounded", {}, "\ud83d", undefined];
  const { saved, skipped } = await run({ list: [null, ...ids.map((id) => ({ id }))] });
  assert.deepEqual([saved, skipped], [2, 5]);
  assert.deepEqual(host.records.get(`item/${2n ** 60n}`), { name: null });
});

test("a row that is nested too deeply stops only its record", async () => {
  const { host, run } = createHost({
    // The row itself is the first level.
    row: ({ id }) => ({ name: JSON.parse("[".repeat(id - 1) + "]".repeat(id - 1)) }),
    save: (ctx, rows) => ctx.destination("crm").execute("save", rows),
  });
  host.respond("crm", 200, { json: { results: [] } });
  const { saved, reasons } = await run({ list: [2, 101, 300, 1_000, 100].map((id) => ({ id })) });
  const reason = "its row is nested more than 100 levels deep";
  assert.deepEqual([saved, reasons], [2, ["101", "300", "1000"].map((key) => ({ key, reason }))]);
});

test("an error whose message is no text stops only its record", async () => {
  function row({ id }) {
    if (id === 1) throw Object.assign(new Error(), { message: undefined });
    return { id };
  }
  const { saved, skipped } = await createHost({ row }).run({ list: [{ id: 1 }, { id: 2 }] });
  assert.deepEqual([saved, skipped], [1, 1]);
});

test("a fault of the author fails the round", async () => {
  const list = Array.from({ length: 10 }, (_, id) => ({ id }));
  await assert.rejects(createHost({ row: (item) => item.absent.name }).run({ list }), /skipped all of its 10 records/);
  const { host, run } = createHost({ save: (ctx, rows) => ctx.destination("crm").execute("save", rows) });
  host.respond("crm", 422, { json: { code: "07001" } });
  await assert.rejects(run({ list }), /422/);
});

test("a cursor that repeats fails the round", async () => {
  // Each page has other keys, so only the cursor shows the cycle.
  for (const next of [() => 1, (cursor = 0) => (cursor < 5 ? cursor + 1 : 3)]) {
    const page = async (_, cursor) => ({ records: [{ id: Math.random() }], next: next(cursor) });
    await assert.rejects(createHost({ page }).run({}), /the listing repeats itself/);
  }
});

test("a total that is no count fails the round, and deletes nothing", async () => {
  const hostWith = (total) => createHost({ page: async () => ({ records: [{ id: 2 }], total }) });
  for (const total of ["5", "", NaN, Infinity, -1, 0.5, true, { value: 5 }]) {
    const { host, run, name } = hostWith(total);
    host.putRecord("item/1", { name: "kept" });
    await assert.rejects(run({}), /the `total` of a page must be/);
    assert.equal(name(), "kept");
  }
  for (const total of [undefined, null, 1]) assert.equal((await hostWith(total).run({})).complete, true);
});

test("a version that cannot be compared is reported, and undoes no edit", async () => {
  for (const unusable of [NaN, new Date(NaN), "v1", "2027-13-45", true, { value: 1 }]) {
    const { host, run, name } = createHost({ version: (item) => item.version ?? unusable });
    await run({ save: { id: 1, version: 2, name: "new" } });
    await host.advance(1_000);
    assert.match((await run({ save: { id: 1, name: "late" } }))?.reason ?? "", /a version must be/);
    assert.equal((await run({ list: [{ id: 1, name: "late" }] })).skipped, 1);
    await assert.rejects(run({ remove: { id: 1, version: "v1" } }), /a version must be/);
    assert.equal(name(), "new");
  }
});

test("a round reports its progress after each page", async () => {
  async function page(ctx, cursor = 0) {
    await ctx.sleep(hours(1));
    return { records: [{ id: cursor }, {}], next: cursor < 2 && cursor + 1, total: 6 };
  }
  const { host } = createHost({ page });
  const run = await host.begin(event({ json: {} }));
  await host.advance(hours(2.5));
  assert.deepEqual(run.progress, { pass: 1, pages: 2, records: 4, skipped: 2, total: 6 });
  await run.finish();
  assert.deepEqual(run.progress, { pass: 1, pages: 3, records: 6, skipped: 3, total: 6 });
});

const numbered = (count) => Array.from({ length: count }, (_, id) => ({ id, version: 1, name: "first" }));
const NO_ROWS = { json: { rows: [], count: 0 } };

/** Lists the input's `list` in pages of ten. */
async function pageOfTen(ctx, start = 0) {
  const { list } = ctx.event.json();
  return { records: list.slice(start, start + 10), next: start + 10 < list.length && start + 10 };
}

/** Each complete round writes its start to this record. */
const CONFIRMED = "sync:item/seen";

/** Returns a round's report, the keys that it has written, and how many it has read with `getMany`. */
async function observe({ host, run }, list) {
  const first = host.runs.length;
  const report = await run({ list, logsCalls: true });
  const calls = host.runs.slice(first).flatMap(({ log }) => log.map(({ message }) => JSON.parse(message)));
  const read = calls.reduce((sum, call) => sum + (call.read ?? 0), 0);
  return { report, written: calls.flatMap((call) => call.written ?? []), read };
}

test("a month of rounds without news writes only their starts, and reads no record of a key", async () => {
  const setup = createHost({ page: pageOfTen });
  const list = numbered(20);
  // Each key has a row and an entry. Each page has a summary and a revision, the seal takes three writes, and the
  // round's start one.
  assert.equal((await observe(setup, list)).written.length, 2 * 20 + 2 * 2 + 3 + 1);
  const others = () => [...setup.host.records].filter(([key]) => key !== CONFIRMED);
  const stored = others();
  for (let day = 0; day < 30; day++) {
    await setup.host.advance(days(1));
    const { report, written, read } = await observe(setup, list);
    assert.deepEqual([report.saved, report.complete, written, read], [20, true, [CONFIRMED], 2 * 3 + 2]);
  }
  assert.deepEqual(others(), stored);
});

test("a round writes only the keys that have changed, and the next one none", async () => {
  const setup = createHost({ page: pageOfTen });
  const list = numbered(25);
  await setup.run({ list });
  for (const [change, expected] of [
    [() => (list[12] = { id: 12, version: 2, name: "edited" }), ["item/12", "sync:item/seen/12"]],
    [() => list.unshift({ id: "new" }), ["item/new", "sync:item/seen/new"]],
    [() => list.reverse(), []],
  ]) {
    change();
    await setup.host.advance(1_000);
    const { written } = await observe(setup, list);
    assert.deepEqual(written.filter((key) => /^item\/|\/seen\/./.test(key)), expected);
    assert.deepEqual((await observe(setup, list)).written, [CONFIRMED]);
  }
});

test("a round converges although its pages equal their summaries", async () => {
  const list = numbered(20);
  for (const [json, remaining] of [
    [{ save: { id: "unlisted", version: 1 } }, list],
    [{ save: { id: 3, version: 2, name: "withdrawn" } }, list],
    [{ remove: { id: 3, version: 1 } }, list],
    [{ list }, list.slice(0, 10).concat(list.slice(11))],
    // The pages that remain are the same.
    [{ list: [...list, { id: "last" }] }, list],
    // The count is right, but a duplicate hides a deletion.
    [{ list }, list.with(15, list[0])],
  ]) {
    const { host, run } = createHost({ page: pageOfTen });
    await run({ list });
    await host.advance(1_000);
    await run(json);
    await host.advance(hours(1));
    await run({ list: remaining });
    const rows = [...host.records].filter(([key]) => key.startsWith("item/"));
    assert.deepEqual(new Map(rows), new Map(remaining.map(({ id, name }) => [`item/${id}`, { name }])));
    assert.equal([...host.records.keys()].filter((key) => key.includes("/page/")).length, 2);
  }
});

test("a round without news saves every row, and undoes no webhook that overtakes it", async () => {
  const { host, run } = createHost({ save: (ctx, rows) => ctx.destination("crm").execute("save", rows) });
  const list = numbered(2);
  host.respond("crm", 200, NO_ROWS);
  await run({ list });
  await host.advance(1_000);
  host.respond("crm", 200, { ...NO_ROWS, delayMs: 5_000 }).respond("crm", 200, NO_ROWS).respond("crm", 200, NO_ROWS);
  const round = await host.begin(event({ json: { list } }));
  await host.begin(event({ json: { save: { id: 1, version: 2, name: "new" } } }, { sourceKey: "webhook" }));
  await round.finish();
  const saved = host.requests.slice(1).map((request) => request.json().map(({ name }) => name).join());
  assert.deepEqual(saved, ["first,first", "new", "new"]);
});

test("a round continues from the records and the position of an earlier release", async () => {
  const { host, run } = createHost({ page: pageOfTen });
  const list = numbered(20);
  for (const id of [0, 15, "deleted"]) {
    host.putRecord(`item/${id}`, { name: "old" }).putRecord(`sync:item/seen/${id}`, { version: 0, at: 1, digest: "0" });
  }
  assert.deepEqual(await run({ list }), { saved: 20, deleted: 1, skipped: 0, reasons: [], complete: true });
  const pass = { cursor: 10, pages: 1, listed: 10, stalled: 0, found: 0, missing: 0 };
  const report = { saved: 10, deleted: 0, skipped: 0, reasons: [], complete: true };
  const sync = { round: 1, at: 4e12, phase: "list", pass, passes: 1, report };
  assert.deepEqual(await run({ list, sync }), { ...report, saved: 20 });
  assert.deepEqual([host.records.get("item/0"), host.records.has("item/deleted")], [{ name: "first" }, false]);
});

/** Returns the numbers of rows in the statements of a round, and how many executions have listed its pages. */
async function observeSaves({ host, run }, list, input = {}) {
  const first = host.runs.length;
  const report = await run({ list, ...input });
  const logs = host.runs.slice(first).map(({ log }) => log.map(({ message }) => message));
  const saves = logs.flat().filter((message) => /^\d+$/.test(message)).map(Number);
  return { report, saves, executions: logs.filter((log) => log.includes("page")).length };
}

/** Creates a sync of pages of ten, which logs each page and statement. `onPage` gets the index of a page's first row. */
function createLoggingHost(onPage = () => {}) {
  return createHost({
    async page(ctx, start = 0) {
      console.log("page");
      await onPage(ctx, start);
      return pageOfTen(ctx, start);
    },
    save: (_, rows) => console.log(`${rows.length}`),
  });
}

test("after ten pages, pages share an execution and a statement", async () => {
  const setup = createLoggingHost();
  const list = numbered(350);
  for (let round = 0; round < 2; round++) {
    const { report, saves, executions } = await observeSaves(setup, list);
    assert.deepEqual([report.saved, saves, executions], [350, [...Array(10).fill(10), 200, 50], 12]);
  }
});

test("an execution ends early if it is slow, has received much, has output or has skipped a record", async () => {
  const body = { json: "x".repeat(600_000) };
  for (const [onPage, list, expected] of [
    [(ctx) => ctx.sleep(3_000), numbered(160), 13],
    [(ctx, start) => start >= 100 && ctx.destination("crm").get("/large"), numbered(140), 12],
    [(ctx) => ctx.note("output"), numbered(130), 13],
    [() => {}, numbered(130).with(105, {}), 12],
  ]) {
    const setup = createLoggingHost(onPage);
    for (let page = 0; page < 4; page++) setup.host.respond("crm", 200, body);
    assert.equal((await observeSaves(setup, list)).executions, expected);
  }
});

test("a round without news writes only its start, however its pages are bundled", async () => {
  const page = async (ctx, start) => (await ctx.sleep(ctx.event.json().logsCalls ? 2_000 : 1), pageOfTen(ctx, start));
  const setup = createHost({ page });
  const list = numbered(200);
  await setup.run({ list });
  assert.deepEqual((await observe(setup, list)).written, [CONFIRMED]);
  list[155] = { id: 155, version: 2, name: "edited" };
  const { written } = await observe(setup, list);
  assert.deepEqual(written.filter((key) => /^item\/|\/(seen|page)\/./.test(key)), [
    "item/155",
    "sync:item/seen/155",
    "sync:item/page/000000015",
  ]);
});

test("a key on two pages is in no statement twice, and keeps its highest version", async () => {
  const setup = createLoggingHost();
  const list = numbered(140).with(105, { id: 105, version: 2, name: "new" });
  list[125] = { id: 105, version: 1, name: "old" };
  const { saves } = await observeSaves(setup, list);
  assert.deepEqual([saves.slice(10), setup.host.records.get("item/105")], [[20, 19], { name: "new" }]);
});

test("the pages before one that fails are saved, and one that asks for a retry gets it", async () => {
  const { host, run } = createLoggingHost(async (ctx, start) => {
    if (start !== 120) return;
    const response = await ctx.destination("crm").get("/page");
    if (response.json().isBusy) throw Failure.retryRequest("busy");
  });
  const list = numbered(140);
  host.respond("crm", 404);
  await assert.rejects(run({ list }), /404/);
  assert.deepEqual([host.records.has("item/119"), host.records.has("item/120")], [true, false]);
  host.respond("crm", 200, { json: { isBusy: true } }).respond("crm", 200, { json: {} });
  const retried = await host.flow(event({ json: { list } }, { sourceKey: "another" }));
  assert.equal(retried.result.saved, 140);
});

/**
 * Creates a sync whose table is the records `table/KEY`. `saved/NAME` has the last time at which a name was saved. A
 * webhook waits for `delayMs`, and the first page of a pass for ten seconds. The statement of a webhook that `fails`
 * has no effect.
 */
function createTableHost() {
  const items = sync({
    name: "item",
    async page(ctx, index = 0) {
      if (index === 0) await ctx.sleep(10_000);
      const { pages } = ctx.event.json();
      return { records: pages[index], next: index + 1 < pages.length && index + 1 };
    },
    key: (item) => item.id,
    version: (item) => item.version,
    row: ({ id, name }) => ({ id, name }),
    save: (ctx, rows) => change(ctx, rows.map(({ id, name }) => ({ key: `table/${id}`, value: name }))),
    delete: (ctx, keys) => change(ctx, keys.map((id) => ({ key: `table/${id}`, delete: true }))),
  });
  function change(ctx, writes) {
    if (ctx.event.json().fails) throw Failure.reject("the statement has failed");
    const names = new Set(writes.map(({ value }) => value));
    return ctx.records.write([...writes, ...[...names].map((name) => ({ key: `saved/${name}`, value: Date.now() }))]);
  }
  const host = new TestHost({
    async run(ctx) {
      const { save, remove, delayMs } = ctx.event.json();
      if (delayMs) await ctx.sleep(delayMs);
      if (!save && !remove) return items.round(ctx);
      return (save ? items.save(ctx, save) : items.delete(ctx, remove.id, remove.version)).catch(() => {});
    },
  });
  let sources = 0;
  /** Starts a run, and lets a second pass. */
  async function begin(json) {
    await host.begin(event({ json }, { sourceKey: `${sources++}` }));
    await host.advance(1_000);
  }
  /** Lets all runs end, and returns the table. */
  async function settle() {
    await host.advance(hours(1));
    const rows = [...host.records].filter(([key]) => key.startsWith("table/"));
    return Object.fromEntries(rows.map(([key, name]) => [key.slice("table/".length), name]));
  }
  const round = async (...pages) => (await begin({ pages }), settle());
  return { host, begin, settle, round };
}

const copy = (id, version, name = `v${version}`) => ({ id, version, name });
/** With these delays, a webhook that arrives just before a round runs before its first page, or after its end. */
const DURING_ROUND_MS = 6_000;
const AFTER_ROUND_MS = 600_000;

test("a stale duplicate never replaces the higher version", async () => {
  const pages = [[copy("a", 2)], [copy("a", 1)]];
  for (const listing of [pages, pages.toReversed(), [...pages, pages[1]]]) {
    const { host, round } = createTableHost();
    assert.deepEqual(await round(...listing), { a: "v2" });
    const staleSave = host.records.get("saved/v1");
    for (let hour = 0; hour < 2; hour++) assert.deepEqual(await round(...listing), { a: "v2" });
    assert.equal(host.records.get("saved/v1"), staleSave);
    assert.deepEqual(await round(pages[1]), { a: "v1" });
  }
});

test("rows that a round keeps without listing them keep their versions", async () => {
  const { begin, settle, round } = createTableHost();
  await round([copy("a", 5), copy("b", 5)]);
  await round([]);
  await begin({ save: copy("a", 3) });
  await begin({ remove: copy("b", 3) });
  assert.deepEqual(await settle(), { a: "v5", b: "v5" });
});

test("a webhook keeps an unlisted row only if it arrived after the round began", async () => {
  const { begin, settle, round } = createTableHost();
  await round([copy("a", 1), copy("b", 1)]);
  await begin({ save: copy("b", 2), delayMs: DURING_ROUND_MS });
  await begin({ pages: [[copy("a", 1)]] });
  await begin({ save: copy("c", 1) });
  assert.deepEqual(await settle(), { a: "v1", c: "v1" });
});

test("a round saves a copy whose webhook has failed meanwhile", async () => {
  const { begin, settle, round } = createTableHost();
  await round([copy("a", 1)]);
  await begin({ pages: [[copy("a", 2)]] });
  await begin({ save: copy("a", 2), fails: true });
  assert.deepEqual(await settle(), { a: "v2" });
});

test("a delayed webhook loses a tie with a complete round that began later", async () => {
  for (const version of [undefined, 1]) {
    const { begin, round } = createTableHost();
    const list = [copy("a", version, "listed"), copy("b", version, "listed")];
    await round(list);
    await begin({ save: copy("a", version, "delayed"), delayMs: AFTER_ROUND_MS });
    assert.deepEqual(await round(list), { a: "listed", b: "listed" });
    await begin({ save: copy("a", version, "delayed"), delayMs: AFTER_ROUND_MS });
    assert.deepEqual(await round([]), { a: "delayed", b: "listed" });
  }
});

test("each round deletes a row that has come back after its deletion", async () => {
  const { host, round } = createTableHost();
  await round([copy("a", 1), copy("b", 1)]);
  await round([copy("a", 1)]);
  host.putRecord("table/b", "v1");
  assert.deepEqual(await round([copy("a", 1)]), { a: "v1" });
});

test("a round that an earlier release has swept for deletes no listed row", async () => {
  const { begin, settle, round } = createTableHost();
  const list = [copy("a", 1), copy("b", 1)];
  await round(list);
  const pass = { pages: 1, listed: 2, stalled: 0, found: 2, missing: 1 };
  const report = { saved: 2, deleted: 0, skipped: 0, reasons: [], complete: true };
  await begin({ pages: [list], sync: { round: 1, at: 4e12, phase: "mark", pass, passes: 2, report } });
  assert.deepEqual(await settle(), { a: "v1", b: "v1" });
});

for (let seed = 1; seed <= 4; seed++) {
  test(`each quiet round converges, whatever becomes of webhooks (seed ${seed})`, async () => {
    const { host, begin, settle, round } = createTableHost();
    let state = seed * 7_919;
    const below = (limit) => (state = (state * 48_271) % 2_147_483_647) % limit;
    // Two keys stay, so that an empty listing is a mass deletion.
    const provider = new Map(["a", "b", "c", "d"].map((id) => [id, copy(id, 1)]));
    const expected = () => Object.fromEntries([...provider].map(([id, { name }]) => [id, name]));
    const deleted = new Set();
    let version = 1;
    let table = await round([...provider.values()]);
    for (let turn = 0; turn < 10; turn++) {
      for (const id of deleted) if (below(2)) host.putRecord(`table/${id}`, "resurrected");
      const id = "abcd"[below(4)];
      const before = provider.get(id);
      for (let edit = 0; edit < 2; edit++) {
        const stored = provider.get(id);
        if (stored && id > "b" && below(2)) {
          provider.delete(id);
          if (below(2)) await begin({ remove: stored, fails: below(2) === 0 });
          continue;
        }
        const save = copy(id, stored && below(2) ? stored.version : ++version, `${turn}.${edit}`);
        // The second edit may undo the first.
        provider.set(id, edit === 1 && save.version === before?.version ? before : save);
        const delayMs = [0, DURING_ROUND_MS, id in table ? AFTER_ROUND_MS : 0][below(3)];
        if (edit === 0) await begin({ save, delayMs, fails: below(4) === 0 });
      }
      const list = [...provider.values()];
      const stale = below(3) === 0 ? [copy(list[below(list.length)].id, 0)] : [];
      await begin({ pages: below(2) ? [list, stale] : [stale, list] });
      if (provider.has(id) && below(3) === 0) await begin({ save: provider.get(id), fails: true });
      assert.deepEqual((table = await settle()), expected(), `after round ${turn}`);
      if (before && !provider.has(id)) deleted.add(id);
      if (below(4) > 0) continue;
      await round([]);
      await begin({ [below(2) ? "save" : "remove"]: copy("a", 0) });
      assert.deepEqual(await settle(), expected(), `after the empty listing ${turn}`);
    }
  });
}
