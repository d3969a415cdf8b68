// `ctx.records` and `ctx.tenantRecords`, a pack's key-value store for each tenant and connection.
//
// Each call is a *step*, which the host carries out once and records. It answers with JSON in the body of the step's
// response. The build includes this code only if the pack mentions `records`.
//
// A *round* finds out what a provider has deleted, by mark and sweep. The flow begins one, and writes everything that
// the provider lists. Each write marks its record, even if the value is unchanged, and `sweep` deletes the unmarked
// rest. It counts them first, because a *mass deletion* needs a confirmation.

import type { HostRange, HostResponse, HostWrite, Scope, Step } from "./contract.js";
import { Failure, StepError } from "./failure.js";
import { type Steps, responseOf } from "./steps.js";
import { type Key, codec, decodeJson, encodeJson, toKey } from "./text.js";

/** The host's limits. */
const CALL_RECORDS_MAX = 1_000;
const KEY_BYTES_MAX = 512;
/** @internal */
export const VALUE_BYTES_MAX = 256 * 1024;
/** Fewer records than this are deleted without a confirmation, unless none would be left. */
const MASS_DELETION_RECORDS_MIN = 10;

/** A record and its key. */
export interface StoredRecord<T = unknown> {
  key: string;
  value: T;
  /** An arbitrary positive number, which every write changes. */
  version: number;
}

/** The condition of a write. */
export interface WriteOptions {
  /** The version that the record must have. With 0, it must not exist. Otherwise, the write fails as `conflict`. */
  version?: number;
}

/** A change to one record. */
export type RecordWrite = WriteOptions & ({ key: Key; value: unknown } | { key: Key; delete: true });

/** Selects a page of records. */
export interface ListOptions {
  /** What the keys start with. */
  prefix?: string;
  /** The `next` of the previous page. */
  after?: string;
  /** At most 1,000, which is the default. A page also ends before it would exceed `limits.response_kib`. */
  limit?: number;
}

/** The options of {@link Records.sweep}. */
export interface SweepOptions {
  /** Allows a mass deletion of up to this many records. With `Infinity`, they are not even counted. */
  confirmDeletions?: number;
}

/** Records in the order of their keys' bytes. */
export interface RecordPage<T = unknown> {
  records: StoredRecord<T>[];
  /** Set if there are further records. */
  next: string | undefined;
}

/**
 * JSON values by key, which the pack's runs for one connection or tenant share. Each call is a step, so a write takes
 * effect at once and exactly once. A key has 1 to 512 bytes, and a value at most 256 KiB. `T` is not checked.
 */
export class Records {
  readonly #steps: Steps;
  readonly #scope: Scope | undefined;

  /** @internal */
  constructor(steps: Steps, scope?: Scope) {
    this.#steps = steps;
    this.#scope = scope;
  }

  /** Returns a record, or `undefined` if it does not exist. */
  async get<T = unknown>(key: Key): Promise<StoredRecord<T> | undefined> {
    return (await this.#read<T>({ tag: "get-records", val: [toRecordKey(key)] })).records[0];
  }

  /** Returns those of the records that exist, by key. It takes one step for every 1,000 keys. */
  async getMany<T = unknown>(keys: Iterable<Key>): Promise<Map<string, StoredRecord<T>>> {
    if (typeof keys === "string") throw Failure.reject("`getMany` takes a list of keys: use `get` for one");
    const remaining = [...new Set(Array.from(keys, toRecordKey))];
    const found = new Map<string, StoredRecord<T>>();
    while (remaining.length > 0) {
      const { records } = await this.#read<T>({ tag: "get-records", val: remaining.splice(0, CALL_RECORDS_MAX) });
      for (const record of records) found.set(record.key, record);
    }
    return found;
  }

  /** Returns a page of records. */
  async list<T = unknown>({ prefix, after, limit = CALL_RECORDS_MAX }: ListOptions = {}): Promise<RecordPage<T>> {
    if (!Number.isInteger(limit) || limit < 1 || limit > CALL_RECORDS_MAX) {
      throw Failure.reject(`\`limit\` must be an integer from 1 to ${CALL_RECORDS_MAX}`);
    }
    const val = { prefix: prefix ? toRecordKey(prefix) : "", after: after ? toRecordKey(after) : null, limit };
    const { records, next } = await this.#read<T>({ tag: "list-records", val });
    return { records, next };
  }

  /** Creates or replaces a record, and returns its new version. */
  put(key: Key, value: unknown, options?: WriteOptions): Promise<number> {
    return this.write([{ key, value, version: options?.version }]);
  }

  /** Deletes a record, if it exists. */
  async delete(key: Key, options?: WriteOptions): Promise<void> {
    await this.write([{ key, delete: true, version: options?.version }]);
  }

  /**
   * Changes up to 1,000 distinct records, all or none, and returns their new version. Without changes, it takes no step
   * and returns 0.
   */
  async write(changes: Iterable<RecordWrite>): Promise<number> {
    const val = Array.from(changes, toHostWrite);
    if (val.length === 0) return 0;
    if (val.length > CALL_RECORDS_MAX) throw Failure.reject(`write at most ${CALL_RECORDS_MAX} records at once`);
    if (new Set(val.map(({ key }) => key)).size < val.length) throw Failure.reject("a write has the same key twice");
    const { body } = await this.#start({ tag: "write-records", val }, "write of records");
    const { version, conflicts } = decodeJson<{ version: number; conflicts?: string[] }>(body, "response");
    if (!conflicts) return version;
    const reason = `a write of records failed: ${conflicts.length} of them had another version than required`;
    throw new StepError("conflict", reason, undefined, conflicts);
  }

  /**
   * Begins a round of a sync, and returns its number, which can be passed to a child or a successor. Write every record
   * that the provider has, and then `sweep`.
   */
  async beginRound(): Promise<number> {
    const { body } = await this.#start({ tag: "begin-round" }, "beginning of a round");
    return decodeJson<{ round: number }>(body, "response").round;
  }

  /**
   * Deletes the records under `prefix` that no run has written since `round` began, and returns their number.
   *
   * Let any error of the round end the flow before this. The records of a missed page would be deleted.
   *
   * Unless `confirmDeletions` allows it, this throws as `refused` instead of deleting at least ten records that are
   * at least half of those under `prefix`, or all of two or more.
   */
  async sweep(prefix: string, round: number, { confirmDeletions }: SweepOptions = {}): Promise<number> {
    if (!Number.isSafeInteger(round) || round < 1) throw Failure.reject("`round` must be the result of `beginRound`");
    if (confirmDeletions !== Infinity) {
      const { found, missing } = await this.#countPages(prefix, BigInt(round));
      if (missing === 0) return 0;
      const isConfirmed = typeof confirmDeletions === "number" && missing <= confirmDeletions;
      if (isMassDeletion({ found, missing }) && !isConfirmed) {
        const advice = `if they are really gone, pass \`{ confirmDeletions: ${missing} }\``;
        throw new StepError("refused", `the sweep would delete ${missing} of ${found + missing} records: ${advice}`);
      }
    }
    return this.#deletePages(prefix, BigInt(round));
  }

  /** Deletes all records whose keys start with `prefix`, and returns their number. */
  deletePrefix(prefix: string): Promise<number> {
    return this.#deletePages(prefix, null);
  }

  async #countPages(prefix: string, round: bigint): Promise<Tally> {
    const tally = { found: 0, missing: 0 };
    // With a limit of 0, the host counts the records of a page instead of deleting them.
    await this.#forEachPage<Tally>(prefix, round, 0, ({ found, missing }) => {
      tally.found += found;
      tally.missing += missing;
    });
    return tally;
  }

  async #deletePages(prefix: string, round: bigint | null): Promise<number> {
    let count = 0;
    await this.#forEachPage<{ deleted: string[] }>(prefix, round, CALL_RECORDS_MAX, ({ deleted }) => {
      count += deleted.length;
    });
    return count;
  }

  async #forEachPage<Page>(prefix: string, round: bigint | null, limit: number, visit: (page: Page) => void) {
    if (typeof prefix !== "string") throw Failure.reject("`prefix` must be a string");
    let after: string | null = null;
    do {
      const range: HostRange = { prefix: prefix && toRecordKey(prefix), after, limit };
      const step: Step = { tag: "delete-records", val: [range, round] };
      const { body } = await this.#start(step, "deletion of records");
      const page: Page & { next?: string } = decodeJson(body, "response");
      visit(page);
      after = page.next ?? null;
    } while (after !== null);
  }

  #start(step: Step, label: string): Promise<HostResponse> {
    if (this.#scope) step.scope = this.#scope;
    return this.#steps.start(step, responseOf, label);
  }

  async #read<T>(step: Step): Promise<RecordPage<T>> {
    return decodeJson((await this.#start(step, "read of records")).body, "response");
  }
}

/** How many of the stored records a round has and has not seen. */
type Tally = { found: number; missing: number };

/**
 * Returns whether so many records are missing that a fault is likelier than their deletion. A provider that has lost a
 * permission or an index lists little or nothing, and does so consistently.
 *
 * @internal
 */
export function isMassDeletion({ found, missing }: Tally): boolean {
  return found === 0 ? missing > 1 : missing >= Math.max(found, MASS_DELETION_RECORDS_MIN);
}

/** @internal */
export function isTooLong(key: string): boolean {
  // A UTF-16 code unit takes at most three bytes.
  return key.length * 3 > KEY_BYTES_MAX && codec.encode(key).length > KEY_BYTES_MAX;
}

function toRecordKey(key: Key): string {
  const text = toKey(key);
  if (text === "" || isTooLong(text) || text.includes("\0")) {
    throw Failure.reject(`the key of a record must have 1 to ${KEY_BYTES_MAX} bytes, and no U+0000`);
  }
  return text;
}

function toHostWrite(change: RecordWrite): HostWrite {
  const { key, value, version, delete: isDeletion } = change as RecordWrite & { value?: unknown; delete?: boolean };
  if (Boolean(isDeletion) === (value !== undefined)) {
    throw Failure.reject("a change to a record needs either a `value` or `delete: true`");
  }
  if (version !== undefined && !(Number.isSafeInteger(version) && version >= 0)) {
    throw Failure.reject("`version` must be that of a record, or 0 if the record must not exist");
  }
  const json = isDeletion ? null : encodeJson(value, "record");
  if (json && json.length > VALUE_BYTES_MAX) {
    throw Failure.reject(`a record has ${json.length} bytes, which exceeds ${VALUE_BYTES_MAX}: split it into several`);
  }
  return { key: toRecordKey(key), value: json, version: version === undefined ? null : BigInt(version) };
}
