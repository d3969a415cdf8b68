// Applies the pages of a round's listing, with as little work on records as their changes allow.
//
// Each batch of a listing has a *summary*, the record `sync:NAME/page/NUMBER`, with a digest of its content and its
// keys. A round *seals* the summaries if the records equal its listing, and no other run has changed them meanwhile. It
// does so by writing `sync:NAME/seal` together with the sync's revision (see sync-table.ts), which gives the two the
// same version. Any later change breaks the seal by writing the revision alone. Neither changes its bytes for that, so
// the records' change feed gets nothing.
//
// While the seal holds, a batch that equals its summary goes straight to the table, which repairs rows that others have
// changed. A round that finds nothing new thus reads and writes no record of a key, and writes no summary.
//
// Consecutive batches share their steps as a *bundle*, if they are no larger than one batch may be, and have no key in
// common. Each keeps its own summary, so the next round can bundle them differently.
//
// After any other listing, the round compares the *checksum* of the listed keys with that of the stored rows. It is a
// sum of hashes, so it does not depend on the order, and fits in the round's position. If the two are equal, no row is
// missing. Otherwise the round marks the keys in the summaries, and sweeps the rest (see sync.ts).

import type { Context } from "./context.js";
import type { RecordWrite, StoredRecord } from "./records.js";
import { type Batch, type Change, type Table, hasRoom, toBatches } from "./sync-table.js";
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
  /** Whether a copy has disputed an entry, which takes another pass to settle. */
  hasDisputes?: boolean;
  /** The version of the revision that the listing has last read or written. */
  revision?: number;
}

/** The batches that wait to be applied. */
interface Bundle<Row> extends Batch<Row> {
  keys: Set<string>;
  /** What each batch's summary needs, and the key of its record. */
  parts: { recordKey: string; digest: string; keys: string[]; changes: Change<Row>[] }[];
}

const newBundle = <Row>(): Bundle<Row> => ({ changes: [], bytes: 0, characters: 0, keys: new Set(), parts: [] });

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
  #bundle = newBundle<Row>();
  /** The number of rows that the table has accepted. */
  saved = 0;

  constructor(ctx: Context, table: Table<T, Row>, state: ListingState) {
    this.#ctx = ctx;
    this.#table = table;
    this.#state = state;
  }

  /** Adds the changes of a page. The last of them wait for those of the next page, or for `flush`. */
  async add(page: Change<Row>[]): Promise<void> {
    for (const { changes, bytes, characters } of toBatches(page)) {
      const keys = changes.map(({ key }) => key);
      const keySet = new Set(keys);
      const fits = hasRoom(this.#bundle, keys.length, bytes, characters) && keySet.isDisjointFrom(this.#bundle.keys);
      if (!fits) await this.flush();
      const content = [keys, changes.map(({ version }) => version), changes.map(({ row }) => row)];
      const digest = codec.fingerprint(encodeJson(content));
      const bundle = this.#bundle;
      bundle.parts.push({ recordKey: this.#summaryKey(this.#state.batches++), digest, keys, changes });
      bundle.keys = bundle.keys.size > 0 ? bundle.keys.union(keySet) : keySet;
      bundle.changes.push(...changes);
      bundle.bytes += bytes;
      bundle.characters += characters;
    }
  }

  /** Applies those of the waiting changes that are not out of date. */
  async flush(): Promise<void> {
    const bundle = this.#bundle;
    if (bundle.parts.length === 0) return;
    this.#bundle = newBundle();
    const usable = bundle.changes.filter(({ row }) => row);
    const winners = (await this.#matchSealed(bundle)) ? usable : await this.#record(bundle);
    if (winners.length < usable.length) this.#state.maySeal = false;
    const refused = await this.#table.write(winners, this.#state.revision);
    this.saved += winners.length - refused.size;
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

  /** Returns whether a bundle's batches equal their summaries, and the seal holds. */
  async #matchSealed({ parts }: Bundle<Row>): Promise<boolean> {
    const state = this.#state;
    if (!state.isUnchanged) return false;
    const { revision, seal } = this.#table;
    const found = await this.#ctx.records.getMany<Summary>([...parts.map((part) => part.recordKey), revision, seal]);
    this.#noteRevision(found);
    state.isUnchanged =
      this.#isSealed(found) && parts.every(({ recordKey, digest }) => found.get(recordKey)?.value.digest === digest);
    if (!state.isUnchanged) return false;
    for (const { recordKey } of parts) this.#addToChecksum(found.get(recordKey)!.value.checksum);
    return true;
  }

  /** Stores a bundle's summaries and those of its changes that are not out of date, and returns those. */
  async #record({ changes, parts }: Bundle<Row>): Promise<Change<Row>[]> {
    const table = this.#table;
    const state = this.#state;
    const found = await table.readEntries(changes, [...parts.map((part) => part.recordKey), table.revision]);
    this.#noteRevision(found);
    for (const change of changes) change.maySettle = !state.hasDisputes;
    const { winners, writes, hasDisputes } = table.decide(changes, found, "revision");
    if (hasDisputes) state.hasDisputes = true;
    const won = winners.length < changes.length && new Set(winners);
    const summaries: RecordWrite[] = [];
    for (const { recordKey, digest, keys, changes } of parts) {
      const withRows = won
        ? keys.filter((key, index) => won.has(changes[index]) || found.get(table.seen + key)?.value.digest)
        : keys;
      const stored: Summary | undefined = found.get(recordKey)?.value;
      const checksum = addKeys(0, withRows);
      this.#addToChecksum(checksum);
      if (stored?.digest === digest && stored.checksum === checksum) continue;
      summaries.push({ key: recordKey, value: { digest, keys, checksum } });
    }
    if (writes.length + summaries.length === 0) return winners;
    state.revision = await table.tryWrite([...writes, ...summaries, table.revise(state.revision)]);
    if (state.revision !== undefined) return winners;

    // Another run has got in between. Conditions on single keys succeed even if such runs keep coming.
    state.maySeal = false;
    const recorded = await table.record(changes);
    await this.#ctx.records.write([...summaries, table.revise()]);
    return recorded;
  }

  #addToChecksum(checksum: number): void {
    this.#state.checksum = (this.#state.checksum + checksum) % CHECKSUM_MODULUS;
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
