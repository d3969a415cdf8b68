// Applies the pages of a round's listing, with as little work on records as their changes allow.
//
// Each batch of a listing has a *summary*, the record `sync:NAME/page/NUMBER`, with a digest of its content and its
// keys. A round *seals* the summaries if the records equal its listing, and no other run has changed them meanwhile. It
// does so by writing `sync:NAME/seal` together with the sync's revision (see sync-table.ts), which gives the two the
// same version. Any later change breaks the seal by writing the revision alone. Neither changes its bytes for that, so
// the records' change feed gets nothing.
//
// While the seal holds, a batch that equals its summary goes straight to the table, which repairs rows that others have
// changed. A round that finds nothing new thus reads no entry of a key, and writes nothing.
//
// After any other listing, the round compares the *checksum* of the listed keys with that of the stored rows. It is a
// sum of hashes, so it does not depend on the order, and fits in the round's position. If the two are equal, no row is
// missing. Otherwise the round marks the keys in the summaries, and sweeps the rest (see sync.ts).

import type { Context } from "./context.js";
import { StepError } from "./failure.js";
import type { RecordWrite, StoredRecord } from "./records.js";
import { type Change, type Table, toBatches } from "./sync-table.js";
import { codec, encodeJson } from "./text.js";

/** A checksum has 48 bits, so that a number holds the sum of two exactly. */
const CHECKSUM_DIGITS = 12;
const CHECKSUM_MODULUS = 16 ** CHECKSUM_DIGITS;
/** The numbers of summaries are padded, so that their keys are in order. */
const SUMMARY_NUMBER_DIGITS = 9;

/** @internal */
export interface Summary {
  digest: string;
  keys: string[];
  /** The checksum of those of the keys that have a row. */
  checksum: number;
}

/**
 * What a listing passes from one page to the next.
 *
 * @internal
 */
export interface ListingState {
  batches: number;
  /** The checksum of the listed keys that have a row. */
  checksum: number;
  /** Whether all batches have equalled sealed summaries. */
  isUnchanged: boolean;
  /** Whether every usable copy has won, and no other run has changed the records. */
  maySeal: boolean;
  /** The version of the revision that the listing has last read or written. */
  revision?: number;
}

/**
 * Adds keys to a checksum.
 *
 * @internal
 */
export function addKeys(checksum: number, keys: string[]): number {
  for (const key of keys) {
    const hash = parseInt(codec.fingerprint(codec.encode(key)).slice(-CHECKSUM_DIGITS), 16);
    checksum = (checksum + hash) % CHECKSUM_MODULUS;
  }
  return checksum;
}

/** @internal */
export class Listing<T, Row extends object> {
  readonly #ctx: Context;
  readonly #table: Table<T, Row>;
  readonly #state: ListingState;

  constructor(ctx: Context, table: Table<T, Row>, state: ListingState) {
    this.#ctx = ctx;
    this.#table = table;
    this.#state = state;
  }

  /** Applies those of a page's changes that are not out of date, and returns how many the table has accepted. */
  async apply(changes: Change<Row>[]): Promise<number> {
    let count = 0;
    for (const batch of toBatches(changes)) {
      const summaryKey = this.#summaryKey(this.#state.batches++);
      const keys = batch.map(({ key }) => key);
      const content = [keys, batch.map(({ version }) => version), batch.map(({ row }) => row)];
      const digest = codec.fingerprint(encodeJson(content));
      const usable = batch.filter(({ row }) => row);
      const isSealed = await this.#matchSealed(summaryKey, digest);
      const winners = isSealed ? usable : await this.#record(batch, summaryKey, { digest, keys });
      if (winners.length < usable.length) this.#state.maySeal = false;
      count += (await this.#table.write(winners, this.#state.revision)).size;
    }
    return count;
  }

  /** Ends the listing after its last page. Returns `true` if it equals the sealed one, so that no row is missing. */
  async finish(): Promise<boolean> {
    const { records } = this.#ctx;
    const { revision, seal, summaries } = this.#table;
    const { batches, isUnchanged } = this.#state;
    const found = await records.getMany([revision, seal]);
    this.#noteRevision(found);
    if (isUnchanged && this.#isSealed(found) && found.get(seal)!.value === batches) return true;
    // This breaks the seal before a summary goes.
    await records.put(seal, batches);
    let after = batches > 0 ? this.#summaryKey(batches - 1) : undefined;
    do {
      const surplus = await records.list({ prefix: summaries, after });
      await records.write(surplus.records.map(({ key }) => ({ key, delete: true })));
      after = surplus.next;
    } while (after !== undefined);
    return false;
  }

  /** Seals the summaries if it may. The caller must have found that the checksums agree. */
  async seal(): Promise<void> {
    const { batches, maySeal, revision } = this.#state;
    if (maySeal) await this.#table.tryWrite([this.#table.revise(revision), { key: this.#table.seal, value: batches }]);
  }

  /** Writes the entries of a summary's keys as they are, so that the round's sweep spares them. */
  async mark({ keys }: Summary): Promise<void> {
    const { records } = this.#ctx;
    const entries = await records.getMany(keys.map((key) => this.#table.seen + key));
    for (;;) {
      try {
        return void (await records.write(entries.values()));
      } catch (error) {
        if (!(error instanceof StepError && error.code === "conflict")) throw error;
        // Another run has written or deleted these since the round began, so they need no mark.
        for (const key of error.keys!) entries.delete(key);
      }
    }
  }

  /** Returns whether a batch equals its summary, and the seal holds. */
  async #matchSealed(summaryKey: string, digest: string): Promise<boolean> {
    const state = this.#state;
    if (!state.isUnchanged) return false;
    const found = await this.#ctx.records.getMany<Summary>([summaryKey, this.#table.revision, this.#table.seal]);
    const summary = found.get(summaryKey)?.value;
    this.#noteRevision(found);
    state.isUnchanged = summary?.digest === digest && this.#isSealed(found);
    if (state.isUnchanged) state.checksum = (state.checksum + summary!.checksum) % CHECKSUM_MODULUS;
    return state.isUnchanged;
  }

  /** Stores a batch's summary and those of its changes that are not out of date, and returns those. */
  async #record(batch: Change<Row>[], key: string, content: Omit<Summary, "checksum">): Promise<Change<Row>[]> {
    const table = this.#table;
    const state = this.#state;
    const found = await table.readEntries(batch, [key, table.revision]);
    this.#noteRevision(found);
    const { winners, writes } = table.decide(batch, found, "revision");
    const won = new Set(winners);
    const withRows = batch.filter((change) => won.has(change) || found.get(table.seen + change.key)?.value.digest);
    const checksum = addKeys(0, withRows.map((change) => change.key));
    state.checksum = (state.checksum + checksum) % CHECKSUM_MODULUS;

    const stored: Summary | undefined = found.get(key)?.value;
    const summary: RecordWrite = { key, value: { ...content, checksum } };
    if (stored?.digest !== content.digest || stored.checksum !== checksum) writes.push(summary);
    if (writes.length === 0) return winners;
    state.revision = await table.tryWrite([...writes, table.revise(state.revision)]);
    if (state.revision !== undefined) return winners;

    // Another run has got in between. Conditions on single keys succeed even if such runs keep coming.
    state.maySeal = false;
    const recorded = await table.record(batch);
    await this.#ctx.records.write([summary, table.revise()]);
    return recorded;
  }

  #noteRevision(found: Map<string, StoredRecord>): void {
    const state = this.#state;
    const version = found.get(this.#table.revision)?.version ?? 0;
    if (version !== (state.revision ?? version)) state.maySeal = false;
    state.revision = version;
  }

  #isSealed(found: Map<string, StoredRecord>): boolean {
    const seal = found.get(this.#table.seal);
    return seal !== undefined && seal.version === found.get(this.#table.revision)?.version;
  }

  #summaryKey(number: number): string {
    return this.#table.summaries + `${number}`.padStart(SUMMARY_NUMBER_DIGITS, "0");
  }
}
