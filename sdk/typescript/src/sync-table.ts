// Applies the changes of a sync to its records, and then to the application's table.
//
// Webhooks and *rounds* (full listings of the provider's data) change the same keys concurrently. The host's key-value
// *records* have conditional writes, so they decide which change is the newest, and the table then follows. Each key
// has up to four records, of which the last three are its *entries*:
// - `NAME/KEY` has the row.
// - `sync:NAME/seen/KEY` has the version, time and digest of a row that exists.
// - `sync:NAME/gone/KEY` has the version and time of a deletion.
// - `sync:NAME/past/KEY` has those of a deletion that rounds no longer revisit. It stays, because a webhook can be
//   arbitrarily late. It counts only for webhooks, and only while the key has no other entry.
//
// A round does not write the entry of a key that it finds unchanged. Instead, `sync:NAME/seen` has the start of the
// last complete round, which has confirmed every row.
//
// Every change also writes the sync's *revision*, a record whose version shows in one read whether any key has changed.
// It is `sync:NAME/seen/`, the entry of the empty key, which no row can have. An SDK that does not keep it up to date
// therefore sweeps it away in its first round, and nothing relies on it afterwards.
//
// A run records a change, changes the table, and then checks that no other run has recorded a change meanwhile. If one
// has, it writes the current row and checks again, so the last statement for a key is always the right one. The next
// round repairs what a failed run has left. One ordering lane would order the changes too, but each webhook would then
// wait for a round.
//
// The host recognizes a sync's statements by the steps on entries around them (host/wasm/src/syncs.rs). It refuses
// to store a `seen` entry from the moment that the connection begins to disconnect, so nothing can follow its `clear`.
//
// sync.ts calls this for webhooks, and sync-listing.ts for the pages of a round.

import type { Context } from "./context.js";
import { Failure, StepError, unwrapFailure } from "./failure.js";
import { type RecordWrite, type StoredRecord, VALUE_BYTES_MAX, isTooLong } from "./records.js";
import type { SkippedRecord, SyncDefinition, SyncVersion } from "./sync.js";
import { codec, encodeJson, toKey } from "./text.js";

/**
 * A change writes three records, and one step can write at most 1,000.
 *
 * @internal
 */
export const BATCH_KEYS_MAX = 250;
const BATCH_BYTES_MAX = 1024 * 1024;
/** The keys of a batch must fit in one record, even if JSON takes six bytes for each character. */
const BATCH_KEY_CHARACTERS_MAX = 40_000;
/**
 * A row is encoded and parsed again as part of a batch, where an exhausted stack would fail all of its rows. This bound
 * leaves room for that, and for what surrounds the row within the 127 levels that the host parses.
 */
const ROW_LEVELS_MAX = 100;
/** How often one key is tried while other runs keep changing it. Each time, one of those has succeeded. */
const ATTEMPTS_MAX = 100;
/**
 * How long the provider's listing may lag behind its webhooks. If it has only a lower version after that, the provider
 * itself has gone back to that version, so the listing wins.
 */
const LISTING_LAG_MS_MAX = 15 * 60_000;
/** The SQLSTATE of a call whose parameters are not those of its statement. No record is to blame for that. */
const WRONG_PARAMETERS = "07001";
const REPORTED_CHARACTERS_MAX = 300;

/**
 * What is known about a key. It has such a record under `seen` while it exists, and under `gone` after its deletion.
 *
 * @internal
 */
export interface Entry {
  /**
   * The provider's version. That of the `StoredRecord` around it is the host's, and is 0 in a write if the record must
   * not exist.
   */
  version?: number | bigint;
  /** When the webhook arrived, or the round began. */
  at: number;
  /** A hash of the row of a key that exists. It shows whether the row has changed, without reading the row. */
  digest?: string;
  /**
   * Set in a `seen` entry when a round lists a lower version. That may be a stale duplicate, so the round lists again.
   * The stored version clears this if it is listed too. Otherwise the lower one wins in the next pass.
   */
  disputed?: boolean;
  /** Set in a `gone` entry once a round has deleted the row from the table, and has counted that. */
  done?: boolean;
}

/** @internal */
export interface Change<Row> extends Entry {
  key: string;
  /** A round finds a key `listed` or `missing`. The other two come from webhooks. */
  kind: "listed" | "missing" | "edited" | "deleted";
  /** Absent for a deletion. A listed record whose row is unusable has none either, but its key is not missing. */
  row?: Row;
  /** The row's JSON. Its `digest` is computed only when needed. */
  json?: Uint8Array;
  /** Whether a listed copy wins against a `disputed` entry. It must not in the pass that has raised the dispute. */
  maySettle?: boolean;
}

/**
 * Changes of distinct keys, with the size of their rows and of their keys.
 *
 * @internal
 */
export interface Batch<Row> {
  changes: Change<Row>[];
  bytes: number;
  characters: number;
}

/** What the table should have for a key. Without a row, that is nothing. */
type Target<Row> = Pick<Change<Row>, "key" | "row" | "json" | "digest">;

/** What a write of changes is conditional on: the entries of each key, or the revision of the whole sync. */
type Guard = "entries" | "revision";

/** @internal */
export class Table<T, Row extends object> {
  /** The prefixes of the rows, and of the three kinds of entries. */
  readonly rows: string;
  readonly seen: string;
  readonly gone: string;
  readonly past: string;
  /** The key of the record with the start of the last complete round. */
  readonly confirmed: string;
  /** The prefix of the marks of sync.ts. It shares the seal's name, because hosts know a sync's records by name. */
  readonly marks: string;
  /** The key of the revision, and those of sync-listing.ts. */
  readonly revision: string;
  readonly seal: string;
  readonly summaries: string;
  readonly skipped: SkippedRecord[] = [];
  readonly #ctx: Context;
  readonly #definition: SyncDefinition<T, Row, any>;

  constructor(ctx: Context, definition: SyncDefinition<T, Row, any>) {
    this.#ctx = ctx;
    this.#definition = definition;
    this.rows = `${definition.name}/`;
    this.seen = `sync:${definition.name}/seen/`;
    this.gone = `sync:${definition.name}/gone/`;
    this.past = `sync:${definition.name}/past/`;
    this.confirmed = `sync:${definition.name}/seen`;
    this.marks = `sync:${definition.name}/seal/`;
    this.revision = this.seen;
    this.seal = `sync:${definition.name}/seal`;
    this.summaries = `sync:${definition.name}/page/`;
  }

  /** Returns the key that `read` gives, or reports why it is unusable. */
  readKey(read: () => unknown): string | undefined {
    let key: string | undefined;
    try {
      key = toKey(read());
    } catch (error) {
      return this.#skip(null, describe(error));
    }
    if (key === "" || key.includes("\0")) return this.#skip(key, "its key is empty or has U+0000");
    if (isTooLong(this.seen + key)) return this.#skip(key, "its key is too long");
    return key;
  }

  /** Turns a record of the provider into a change, and reports what is unusable about it. */
  read(record: T, kind: "listed" | "edited", at: number): Change<Row> | undefined {
    const key = this.readKey(() => this.#definition.key(record));
    if (key === undefined) return undefined;
    try {
      const version = toVersion(this.#definition.version(record));
      const row = toRow(this.#definition.row(record));
      const json = encodeJson(row, "row");
      if (json.length > VALUE_BYTES_MAX) throw Failure.reject(`its row exceeds ${VALUE_BYTES_MAX} bytes`);
      return { key, kind, at, version, row, json };
    } catch (error) {
      this.#skip(key, describe(error));
      return kind === "listed" ? { key, kind, at } : undefined;
    }
  }

  /** Applies a webhook's change, unless it is out of date. */
  async apply(change: Change<Row>): Promise<void> {
    await this.write(await this.record([change]));
  }

  /** Stores those of the changes that are not out of date in the records, and returns them. */
  async record(changes: Change<Row>[]): Promise<Change<Row>[]> {
    const ofWebhooks = changes.filter(({ kind }) => kind === "edited" || kind === "deleted");
    const others = ofWebhooks.flatMap(({ key }) => [this.past + key, this.confirmed]);
    for (let attempt = 0; attempt < ATTEMPTS_MAX; attempt++) {
      const { winners, writes } = this.decide(changes, await this.readEntries(changes, others), "entries");
      if (writes.length === 0 || (await this.tryWrite([...writes, this.revise()]))) return winners;
      if (changes.length > 1) {
        // Split the batch, so that a key that changes all the time does not hold up the others.
        const [first, second] = halve(changes);
        return [...(await this.record(first)), ...(await this.record(second))];
      }
    }
    throw Failure.reject(`other runs have changed a record of the sync ${ATTEMPTS_MAX} times while this one tried to`);
  }

  /** Returns those of the changes that are not out of date, and the writes that store them. */
  decide(changes: Change<Row>[], entries: Map<string, StoredRecord<Entry>>, guard: Guard) {
    const winners: Change<Row>[] = [];
    const writes: RecordWrite[] = [];
    const confirmedAt = entries.get(this.confirmed)?.value.at ?? 0;
    let hasDisputes = false;
    for (const change of changes) {
      const { key, kind, row, version, at } = change;
      const seen = entries.get(this.seen + key);
      const gone = entries.get(this.gone + key);
      const deletion = (gone ?? (seen || kind === "listed" ? undefined : entries.get(this.past + key)))?.value;
      let entry: Entry;
      if (seen && !gone && repeats(change, seen.value)) {
        // The run that recorded this copy may have failed before it reached the table.
        winners.push(change);
        continue;
      } else if (!wins(change, seen?.value, deletion, confirmedAt)) {
        if (!seen || !disputes(change, seen.value)) continue;
        hasDisputes = true;
        entry = { ...seen.value, disputed: true };
      } else if (row) {
        winners.push(change);
        entry = { version, at, digest: digestOf(change) };
        writes.push({ key: this.rows + key, value: row });
      } else {
        winners.push(change);
        writes.push(
          { key: this.rows + key, delete: true },
          { key: this.seen + key, delete: true, version: seen?.version ?? 0 },
          { key: this.gone + key, value: mergeDeletions(change, deletion), version: gone?.version ?? 0 },
        );
        continue;
      }
      writes.push({ key: this.seen + key, value: entry, version: seen?.version ?? 0 });
      if (gone || guard === "entries") writes.push({ key: this.gone + key, delete: true, version: gone?.version ?? 0 });
    }
    return { winners, writes, hasDisputes };
  }

  /** Returns the write of the revision, which is conditional if it has a `version`. */
  revise(version?: number): RecordWrite {
    return { key: this.revision, value: { at: 0 }, version };
  }

  /** Writes records and returns their version, or `undefined` if one of them has another version than required. */
  async tryWrite(writes: RecordWrite[]): Promise<number | undefined> {
    try {
      return await this.#ctx.records.write(writes);
    } catch (error) {
      if (error instanceof StepError && error.code === "conflict") return undefined;
      throw error;
    }
  }

  /**
   * Saves and deletes rows until they agree with the records, and returns the keys that the table has refused.
   *
   * `revision` is a version of the revision at which the targets were current. While it stays, no entry is read.
   */
  async write(targets: Target<Row>[], revision?: number): Promise<Set<string>> {
    const refusals = new Map<string, string>();
    for (let attempt = 0; attempt < ATTEMPTS_MAX && targets.length > 0; attempt++) {
      if (refusals.size > 0) for (const { key } of targets) refusals.delete(key);
      await this.#send(targets.filter(({ row }) => !row), refusals);
      await this.#send(targets.filter(({ row }) => row), refusals);
      // Another run may have recorded a change and written its row meanwhile, which this one has just overwritten.
      const isCurrent = revision && revision === (await this.#ctx.records.get(this.revision))?.version;
      targets = isCurrent ? [] : await this.#findOvertaken(targets);
    }
    for (const { key } of targets) refusals.set(key, "it changes faster than it can be saved");
    for (const [key, reason] of refusals) this.#skip(key, reason);
    return new Set(refusals.keys());
  }

  /** Reads the records `others`, and the `seen` and `gone` entries of the targets. */
  readEntries(targets: Target<Row>[], others: string[] = []): Promise<Map<string, StoredRecord<any>>> {
    const keys = [...others];
    for (const { key } of targets) keys.push(this.seen + key, this.gone + key);
    return this.#ctx.records.getMany(keys);
  }

  /** Sends either saves or deletions. A refused call has changed nothing, so its halves are tried on their own. */
  async #send(targets: Target<Row>[], refusals: Map<string, string>): Promise<void> {
    if (targets.length === 0) return;
    try {
      if (targets[0].row) await this.#definition.save(this.#ctx, targets.map(({ row }) => row!));
      else await this.#definition.delete(this.#ctx, targets.map(({ key }) => key));
    } catch (error) {
      const failure = unwrapFailure(error);
      if (!isRefusal(failure)) throw error;
      if (targets.length === 1) refusals.set(targets[0].key, failure.message);
      else for (const half of halve(targets)) await this.#send(half, refusals);
    }
  }

  /** Returns the current targets of the keys whose records no longer agree with `written`. */
  async #findOvertaken(written: Target<Row>[]): Promise<Target<Row>[]> {
    const entries = await this.readEntries(written);
    const targets: Target<Row>[] = [];
    for (const target of written) {
      const { key, row } = target;
      const seen: Entry | undefined = entries.get(this.seen + key)?.value;
      if (entries.has(this.gone + key)) {
        if (row) targets.push({ key });
      } else if (seen ? seen.digest !== undefined && seen.digest !== digestOf(target) : row) {
        // One at a time, because several rows can exceed the size of a response.
        const found = await this.#ctx.records.getMany<any>([this.rows + key, this.seen + key, this.gone + key]);
        const stored = found.get(this.rows + key);
        const entry = found.get(this.seen + key);
        // Without any record, the key has been cleared. An earlier SDK may have left a row without an entry.
        if (!stored) targets.push({ key });
        else if (entry) targets.push({ key, row: stored.value, digest: entry.value.digest });
      }
    }
    return targets;
  }

  #skip(fullKey: string | null, fullReason: string): undefined {
    const key = fullKey === null ? null : shorten(fullKey);
    const reason = shorten(fullReason);
    this.skipped.push({ key, reason });
    const subject = key === null ? "a record" : JSON.stringify(key);
    console.warn(`the sync \`${this.#definition.name}\` has skipped ${subject}: ${reason}`);
  }
}

/**
 * Decides whether a change is newer than what is known about its key.
 *
 * Where versions cannot decide, a listing wins only if its round began after the stored change, because its pages may
 * come from a snapshot of that moment. `confirmedAt` is the start of the last complete round.
 */
function wins(change: Change<unknown>, seen: Entry | undefined, gone: Entry | undefined, confirmedAt: number): boolean {
  const { kind, row, version, at } = change;
  // A listed record whose row is unusable must not replace the stored row.
  if (kind === "listed" && !row) return false;
  const known = seen ?? gone;
  if (!known) return true;
  const order = compare(version, known.version);
  switch (kind) {
    case "missing":
      return !gone && at >= known.at;
    case "deleted":
      return order >= 0;
    case "edited":
      // At equal versions, a deletion stands, and otherwise the later change wins.
      return order > 0 || (order === 0 && !gone && at >= Math.max(known.at, confirmedAt));
    case "listed":
      if (order > 0) return true;
      return order === 0 || gone ? at >= known.at : !!known.disputed && !!change.maySettle;
  }
}

/** Returns whether a round lists the stored copy, whose entry can then stay as it is. */
function repeats(change: Change<unknown>, seen: Entry): boolean {
  const { kind, row, version } = change;
  return kind === "listed" && !!row && !seen.disputed && seen.version === version && seen.digest === digestOf(change);
}

/** Returns whether a round lists a lower version, although it has had time to catch up with the stored one. */
function disputes({ kind, row, version, at }: Change<unknown>, seen: Entry): boolean {
  return kind === "listed" && !!row && compare(version, seen.version) < 0 && at - LISTING_LAG_MS_MAX >= seen.at;
}

/** A repeated deletion must not weaken the first. One without a version blocks every later webhook, so it stays so. */
function mergeDeletions({ version, at }: Entry, earlier?: Entry): Entry {
  if (!earlier) return { version, at };
  return { version: earlier.version === undefined ? undefined : version, at: Math.max(at, earlier.at) };
}

function digestOf(target: Target<unknown>): string | undefined {
  return (target.digest ??= target.json && codec.fingerprint(target.json));
}

/** Copies what `row` has returned. JSON would drop `undefined`, and a row that is read back would lack parameters. */
function toRow<Row extends object>(columns: Row): Row {
  if (columns == null) throw Failure.reject("its row is not an object");
  const row: any = { ...columns };
  for (const name in row) {
    const value = row[name];
    if (value === undefined) {
      row[name] = null;
    } else if (typeof value === "object" && isDeeper(value, ROW_LEVELS_MAX - 1)) {
      throw Failure.reject(`its row is nested more than ${ROW_LEVELS_MAX} levels deep`);
    }
  }
  return row;
}

/** An unknown version is neither older nor newer than any other. */
function compare(left: Entry["version"], right: Entry["version"]): number {
  if (left === undefined || right === undefined) return 0;
  return left > right ? 1 : left < right ? -1 : 0;
}

/**
 * Converts a version to a number. Text cannot be compared, because "10" precedes "9", and times can have different
 * offsets. Throws if it is unusable, because taking it for unknown would let an old copy replace a newer one.
 *
 * @internal
 */
export function toVersion(version: SyncVersion): Entry["version"] {
  if (version == null || version === "") return undefined;
  if (typeof version === "bigint") return Number.isSafeInteger(Number(version)) ? Number(version) : version;
  let number = NaN;
  if (typeof version === "number" || version instanceof Date) number = Number(version);
  else if (typeof version !== "string") throw unusableVersion();
  else if (isPlainTime(version)) number = Date.parse(version);
  else if (/^\d{1,40}$/.test(version)) return toVersion(BigInt(version));
  else if (/^\d+\.\d+$/.test(version)) number = Number(version);
  else if (/^\d{4}-\d\d-\d\d/.test(version)) number = parseTime(version);
  if (!Number.isFinite(number)) throw unusableVersion();
  return number;
}

/** Recognizes the usual times without a regular expression, which would take longer than all else about a record. */
const isPlainTime = (text: string) => text.length <= 24 && text[4] === "-" && text[7] === "-" && text[10] === "T";

const unusableVersion = () => Failure.reject("a version must be a finite number, a valid date or ISO 8601 text");

/** Returns milliseconds with their fraction. `Date.parse` drops that, which would make two quick edits equal. */
function parseTime(text: string): number {
  const [, time, fraction, offset] = /^(.*:\d\d\.\d{3})(\d+)(.*)$/.exec(text) ?? [];
  if (time === undefined) return Date.parse(text);
  return Date.parse(time + offset) + Number(`0.${fraction}`);
}

/**
 * Keeps the newest change of each key, and groups those into batches that fit in one write of records.
 *
 * Only a page of a round can have a key twice, since a webhook brings a single change. A change without a row is then
 * never a deletion, but a listed record whose row is unusable, so any usable copy is preferred whatever its version.
 *
 * @internal
 */
export function toBatches<Row>(changes: Change<Row>[]): Batch<Row>[] {
  const newest = new Map<string, Change<Row>>();
  for (const change of changes) {
    const other = newest.get(change.key);
    if (!other?.row || (change.row && compare(change.version, other.version) >= 0)) newest.set(change.key, change);
  }
  const batches: Batch<Row>[] = [];
  let last: Batch<Row> | undefined;
  for (const change of newest.values()) {
    const bytes = change.json?.length ?? 0;
    const characters = change.key.length;
    if (last && hasRoom(last, 1, bytes, characters)) {
      last.changes.push(change);
      last.bytes += bytes;
      last.characters += characters;
    } else {
      batches.push((last = { changes: [change], bytes, characters }));
    }
  }
  return batches;
}

/**
 * Returns whether a batch can take this many further keys.
 *
 * @internal
 */
export function hasRoom(batch: Batch<unknown>, keys: number, bytes: number, characters: number): boolean {
  return (
    batch.changes.length + keys <= BATCH_KEYS_MAX &&
    batch.bytes + bytes <= BATCH_BYTES_MAX &&
    batch.characters + characters <= BATCH_KEY_CHARACTERS_MAX
  );
}

/**
 * Returns whether the destination has refused a call because of one of its rows. The status 409 means a violated
 * constraint, and 422 an invalid value.
 */
function isRefusal(error: unknown): error is StepError {
  if (!(error instanceof StepError) || (error.code !== 409 && error.code !== 422)) return false;
  try {
    return error.response?.json<{ code?: string }>().code !== WRONG_PARAMETERS;
  } catch {
    // The destination is an API, whose errors need not be JSON.
    return true;
  }
}

/** Returns whether the JSON of `value` has more than `levels` levels of arrays and objects. */
function isDeeper(value: any, levels: number): boolean {
  if (typeof value?.toJSON === "function") value = value.toJSON();
  if (typeof value !== "object" || value === null) return false;
  return levels === 0 || Object.values(value).some((item) => typeof item === "object" && isDeeper(item, levels - 1));
}

function halve<T>(items: T[]): [T[], T[]] {
  return [items.slice(0, items.length >> 1), items.slice(items.length >> 1)];
}

function describe(error: unknown): string {
  const message: unknown = error instanceof Error ? error.message : undefined;
  return typeof message === "string" ? message : "the sync's own code has thrown";
}

function shorten(text: string): string {
  return text.slice(0, REPORTED_CHARACTERS_MAX).toWellFormed();
}
