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
// A round finds the keys that the provider has dropped by mark and sweep. The host notes every write of a record, even
// one of identical bytes. After its first listing, the round has the host delete the `seen` entries that nobody has
// written since the round began. A row that is left without a `seen` entry is *missing*. If another listing does not
// bring it back, the round records its deletion.
//
// The records' *change feed* is the API through which an application follows changes to them. It omits identical
// writes, so a round that finds nothing new takes care to leave the entries' bytes as they are.
//
// The host recognizes a sync's statements by the steps on entries around them (host/wasm/src/syncs.rs).
//
// sync.ts calls this. See docs/design/sync.md.

import type { Context } from "./context.js";
import { Failure, StepError, unwrapFailure } from "./failure.js";
import { KEY_BYTES_MAX, type RecordWrite, type StoredRecord, VALUE_BYTES_MAX } from "./records.js";
import type { SkippedRecord, SyncDefinition, SyncVersion } from "./sync.js";
import { codec, encodeJson, toKey } from "./text.js";

/**
 * A change writes three records, and one step can write at most 1,000.
 *
 * @internal
 */
export const BATCH_KEYS_MAX = 250;
const BATCH_BYTES_MAX = 1024 * 1024;
/**
 * A row is encoded and parsed again as part of a batch, where an exhausted stack would fail all of its rows. This bound
 * leaves room for that, and for what surrounds the row within the 127 levels that the host parses.
 */
const ROW_LEVELS_MAX = 100;
/** How often one key is tried while other runs keep changing it. Each time, one of those has succeeded. */
const ATTEMPTS_MAX = 100;
/**
 * How long the provider's listing may lag behind its webhooks. If it still has a lower version after that, the provider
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
   * Set in a `gone` entry once a round has deleted the row from the table. Each round deletes the rows of the entries
   * without it, in case the run that recorded the deletion failed before it reached the table. After a week, the entry
   * moves to `past`.
   */
  done?: boolean;
}

/** @internal */
export interface Change<Row> extends Entry {
  key: string;
  /** A round finds a key `listed` or `missing`. The other two come from webhooks. */
  kind: "listed" | "missing" | "edited" | "deleted";
  /** Absent for a deletion. A listed record whose row is unusable has none either, but must still be marked as seen. */
  row?: Row;
  bytes?: number;
}

/** What the table should have for a key. Without a row, that is nothing. */
type Target<Row> = Pick<Change<Row>, "key" | "row" | "digest">;

/** @internal */
export class Table<T, Row extends object> {
  /** The prefixes of the rows, and of the three kinds of entries. */
  readonly rows: string;
  readonly seen: string;
  readonly gone: string;
  readonly past: string;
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
    if (codec.encode(this.seen + key).length > KEY_BYTES_MAX) return this.#skip(key, "its key is too long");
    return key;
  }

  /** Turns a record of the provider into a change, and reports what is unusable about it. */
  read(record: T, kind: "listed" | "edited", at: number): Change<Row> | undefined {
    const key = this.readKey(() => this.#definition.key(record));
    if (key === undefined) return undefined;
    try {
      const version = toVersion(this.#definition.version(record));
      // JSON would drop the properties that are undefined, and a row that is read back would then lack parameters.
      const columns = Object.entries(this.#definition.row(record)).map(([name, value]) => [name, value ?? null]);
      const row = Object.fromEntries(columns);
      if (isDeeper(row, ROW_LEVELS_MAX)) {
        throw Failure.reject(`its row is nested more than ${ROW_LEVELS_MAX} levels deep`);
      }
      const json = encodeJson(row, "row");
      if (json.length > VALUE_BYTES_MAX) throw Failure.reject(`its row exceeds ${VALUE_BYTES_MAX} bytes`);
      return { key, kind, at, version, row, digest: codec.fingerprint(json), bytes: json.length };
    } catch (error) {
      this.#skip(key, describe(error));
      return kind === "listed" ? { key, kind, at } : undefined;
    }
  }

  /** Applies those of the changes that are not out of date, and returns how many the table has accepted. */
  async apply(changes: Change<Row>[]): Promise<number> {
    let count = 0;
    for (const batch of toBatches(changes)) count += (await this.write(await this.record(batch))).size;
    return count;
  }

  /** Stores those of the changes that are not out of date in the records, and returns them. */
  async record(changes: Change<Row>[]): Promise<Change<Row>[]> {
    const ofWebhooks = changes.filter(({ kind }) => kind === "edited" || kind === "deleted");
    const pastKeys = ofWebhooks.map(({ key }) => this.past + key);
    for (let attempt = 0; attempt < ATTEMPTS_MAX; attempt++) {
      const entries = await this.#readEntries(changes, pastKeys);
      const winners: Change<Row>[] = [];
      const writes: RecordWrite[] = [];
      for (const change of changes) {
        const seen = entries.get(this.seen + change.key);
        const gone = entries.get(this.gone + change.key);
        const past = seen ? undefined : entries.get(this.past + change.key);
        const deletion = (gone ?? past)?.value;
        if (wins(change, seen?.value, deletion)) {
          winners.push(change);
          writes.push(...this.#writesOf(change, seen, gone?.version, deletion));
        } else if (change.kind === "listed" && !gone) {
          // The provider still has the key. Write its entry again, or the round would take it for missing.
          writes.push({ key: this.seen + change.key, value: seen?.value ?? { at: 0 }, version: seen?.version ?? 0 });
          writes.push({ key: this.gone + change.key, delete: true, version: 0 });
        }
      }
      if (await this.tryWrite(writes)) return winners;
      if (changes.length > 1) {
        // Split the batch, so that a key that changes all the time does not hold up the others.
        const [first, second] = halve(changes);
        return [...(await this.record(first)), ...(await this.record(second))];
      }
    }
    throw Failure.reject(`other runs have changed a record of the sync ${ATTEMPTS_MAX} times while this one tried to`);
  }

  /** Writes records, and returns `false` if one of them has another version than required. */
  async tryWrite(writes: RecordWrite[]): Promise<boolean> {
    try {
      await this.#ctx.records.write(writes);
      return true;
    } catch (error) {
      if (error instanceof StepError && error.code === "conflict") return false;
      throw error;
    }
  }

  /** Saves and deletes rows until they agree with the records, and returns the keys that the table has accepted. */
  async write(targets: Target<Row>[]): Promise<Set<string>> {
    const accepted = new Set(targets.map(({ key }) => key));
    const refusals = new Map<string, string>();
    for (let attempt = 0; attempt < ATTEMPTS_MAX && targets.length > 0; attempt++) {
      for (const { key } of targets) refusals.delete(key);
      await this.#send(targets.filter(({ row }) => !row), refusals);
      await this.#send(targets.filter(({ row }) => row), refusals);
      // Another run may have recorded a change and written its row meanwhile, which this one has just overwritten.
      targets = await this.#findOvertaken(targets);
    }
    for (const { key } of targets) refusals.set(key, "it changes faster than it can be saved");
    for (const [key, reason] of refusals) {
      accepted.delete(key);
      this.#skip(key, reason);
    }
    return accepted;
  }

  #writesOf(change: Change<Row>, seen?: StoredRecord<Entry>, goneVersion = 0, deletion?: Entry): RecordWrite[] {
    const { key, kind, row, digest } = change;
    let { version, at } = change;
    const seenWrite = { key: this.seen + key, version: seen?.version ?? 0 };
    const goneWrite = { key: this.gone + key, version: goneVersion };
    if (!row) {
      // A repeated deletion must not weaken the first. One without a version blocks every later webhook, so it stays
      // without one.
      if (deletion && deletion.version === undefined) version = undefined;
      at = Math.max(at, deletion?.at ?? at);
      const value = { version, at };
      return [{ key: this.rows + key, delete: true }, { ...seenWrite, delete: true }, { ...goneWrite, value }];
    }
    // A round that finds nothing new writes the same bytes, and so adds nothing to the records' change feed.
    if (kind === "listed" && seen && seen.value.digest === digest && seen.value.version === version) at = seen.value.at;
    const value = { version, at, digest };
    return [{ key: this.rows + key, value: row }, { ...seenWrite, value }, { ...goneWrite, delete: true }];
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
    const entries = await this.#readEntries(written);
    const targets: Target<Row>[] = [];
    for (const { key, row, digest } of written) {
      const current = entries.get(this.seen + key)?.value.digest;
      if (entries.has(this.gone + key)) {
        if (row) targets.push({ key });
      } else if (current !== undefined && current !== digest) {
        // One at a time, because several rows can exceed the size of a response.
        const found = await this.#ctx.records.getMany<any>([this.rows + key, this.seen + key, this.gone + key]);
        const stored = found.get(this.rows + key);
        if (stored) targets.push({ key, row: stored.value, digest: found.get(this.seen + key)?.value.digest });
        else if (found.has(this.gone + key)) targets.push({ key });
      }
    }
    return targets;
  }

  #readEntries(targets: Target<Row>[], others: string[] = []): Promise<Map<string, StoredRecord<Entry>>> {
    const keys = targets.flatMap(({ key }) => [this.seen + key, this.gone + key]);
    return this.#ctx.records.getMany<Entry>([...keys, ...others]);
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
 * A key is `missing` because it had no entry. If it has one now, another run has saved or deleted it since, which is
 * newer than the round's listing. Where versions cannot decide, a listing wins only if its round began after the stored
 * change, because its pages may come from a snapshot of that moment.
 */
function wins({ kind, row, version, at }: Change<unknown>, seen?: Entry, gone?: Entry): boolean {
  // A listed record whose row is unusable must not replace the stored row.
  if (kind === "listed" && !row) return false;
  const known = seen ?? gone;
  if (!known) return true;
  const order = compare(version, known.version);
  switch (kind) {
    case "missing":
      return false;
    case "deleted":
      return order >= 0;
    case "edited":
      // At equal versions, a deletion stands, and otherwise the later change wins.
      return order > 0 || (order === 0 && !gone && at >= known.at);
    case "listed":
      if (order > 0) return true;
      // A listing with a lower version is probably stale, unless the stored change is old.
      return order === 0 || gone ? at >= known.at : at - LISTING_LAG_MS_MAX >= known.at;
  }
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
  else if (/^\d{1,40}$/.test(version)) return toVersion(BigInt(version));
  else if (/^\d+\.\d+$/.test(version)) number = Number(version);
  else if (/^\d{4}-\d\d-\d\d/.test(version)) number = parseTime(version);
  if (!Number.isFinite(number)) throw unusableVersion();
  return number;
}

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
 */
function toBatches<Row>(changes: Change<Row>[]): Change<Row>[][] {
  const newest = new Map<string, Change<Row>>();
  for (const change of changes) {
    const other = newest.get(change.key);
    if (!other?.row || (change.row && compare(change.version, other.version) >= 0)) newest.set(change.key, change);
  }
  const batches: Change<Row>[][] = [];
  let bytes = 0;
  for (const change of newest.values()) {
    bytes += change.bytes ?? 0;
    const last = batches.at(-1);
    if (last && last.length < BATCH_KEYS_MAX && bytes <= BATCH_BYTES_MAX) {
      last.push(change);
    } else {
      batches.push([change]);
      bytes = change.bytes ?? 0;
    }
  }
  return batches;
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
