import assert from "node:assert/strict";

import { StepError } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const resultOf = async (host) => (await host.flow(event({}))).result;

test("a sync with an entry for each of 2,000 contacts posts each once", async () => {
  const ids = Array.from({ length: 2_000 }, (_, id) => `contact/${id}`);
  const host = new TestHost({
    async run(ctx) {
      const known = await ctx.records.getMany(ids);
      const fresh = ids.filter((id) => !known.has(id));
      while (fresh.length > 0) {
        const batch = fresh.splice(0, 1_000);
        await ctx.destination("crm").post("", { json: batch });
        await ctx.records.write(batch.map((key) => ({ key, value: { name: key } })));
      }
    },
  });
  await host.respond("crm", 200).respond("crm", 200).flow(event({}));
  await host.flow(event({}));
  assert.deepEqual([host.requests.length, host.records.size], [2, 2_000]);
});

test("records are read, listed in pages and deleted", async () => {
  const host = new TestHost({
    async run({ records }) {
      const version = await records.put("a/1", { id: 2n ** 60n });
      assert.deepEqual(await records.get("a/1"), { key: "a/1", value: { id: 2n ** 60n }, version });
      await records.write([{ key: "a/😀", value: null }, { key: "a/\uffff", value: 1 }, { key: "a/0", delete: true }]);
      await records.delete(7);
      assert.equal(await records.get(7), undefined);
      const first = await records.list({ prefix: "a/", limit: 2 });
      const second = await records.list({ prefix: "a/", after: first.next });
      assert.equal(second.next, undefined);
      return [first, second].map((page) => page.records.map(({ key }) => key));
    },
  });
  for (const key of ["a/0", "b", 7]) host.putRecord(key, true);
  assert.deepEqual(await resultOf(host), [["a/1", "a/\uffff"], ["a/😀"]]);
});

test("a conflict changes nothing, and names its keys only in a property", async () => {
  const host = new TestHost({
    async run({ records }) {
      const stale = await records.put("secret", 1, { version: 0 });
      await records.put("secret", 2, { version: stale });
      const conflicts = [
        () => records.put("secret", 3, { version: 0 }),
        () => records.delete("secret", { version: stale }),
        () => records.write([{ key: "other", value: 3 }, { key: "secret", value: 3, version: stale }]),
      ];
      for (const conflict of conflicts) {
        const error = await conflict().catch((error) => error);
        assert.ok(error instanceof StepError && !error.message.includes("secret"));
        assert.deepEqual([error.code, error.keys], ["conflict", ["secret"]]);
      }
    },
  });
  await resultOf(host);
  assert.deepEqual([...host.records], [["secret", 2]]);
});

test("an invalid call throws without a step", async () => {
  const calls = [
    ...["", "é".repeat(257), "a\0", "\ud83d", undefined].map((key) => (records) => records.get(key)),
    (records) => records.put("a"),
    (records) => records.put("a", "x".repeat(256 * 1024)),
    (records) => records.put("a", 1, { version: -1 }),
    (records) => records.write([{ key: "a", value: 1 }, { key: "a", delete: true }]),
    (records) => records.list({ limit: 0 }),
  ];
  for (const call of calls) {
    await assert.rejects(resultOf(new TestHost({ run: (ctx) => call(ctx.records) })), { class: "rejected" });
  }
});

test("a sweep makes a mass deletion only if that is confirmed", async () => {
  async function run({ records, event }) {
    const { kept, confirmDeletions } = event.json();
    const round = await records.beginRound();
    await records.write(Array.from({ length: kept }, (_, id) => ({ key: `a/${id}`, value: 1 })));
    return records.sweep("a/", round, { confirmDeletions });
  }
  const cases = [[2, 0, true], [20, 10, true], [1_200, 600, true], [1, 0], [10, 1], [21, 11], [1_200, 601], [2, 2]];
  for (const [count, kept, isMass] of cases) {
    const host = new TestHost({ run });
    for (let id = 0; id < count; id++) host.putRecord(`a/${id}`, 1);
    const sweep = (confirmDeletions) => host.flow(event({ json: { kept, confirmDeletions } }));
    const missing = count - kept;
    for (const confirmed of isMass ? [undefined, missing - 1, true] : []) {
      await assert.rejects(sweep(confirmed), /confirmDeletions/);
      assert.equal(host.records.size, count);
    }
    assert.deepEqual([(await sweep(isMass ? missing : 0)).result, host.records.size], [missing, kept]);
  }
});

test("`setState` throws if the state cannot be stored, and keeps the previous one", async () => {
  const run = (ctx) => {
    ctx.setState("x".repeat(1_022));
    assert.throws(() => ctx.setState("é".repeat(512)), /1026 bytes, which exceeds 1024/);
    return ctx.state().length;
  };
  assert.equal(await resultOf(new TestHost({ run })), 1_022);
});
