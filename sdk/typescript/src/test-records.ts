// The records of the test host.

import type { HostWrite } from "./contract.js";
import type { StoredRecord } from "./records.js";
import { decodeJson, decodeLatin1, encode } from "./text.js";

/** Sorts like the bytes of a key. JavaScript compares UTF-16, which orders some characters differently. */
const sortable = (key: string) => decodeLatin1(encode(key));

/**
 * Each method returns the body of its step's response.
 *
 * @internal
 */
export class RecordStore {
  /** By {@link sortable} key. */
  readonly #records = new Map<string, StoredRecord<Uint8Array>>();
  #writes = 0;

  get(keys: string[]): { records: StoredRecord[] } {
    return { records: this.#load(keys.map(sortable).filter((key) => this.#records.has(key)).sort()) };
  }

  list(prefix: string, after: string | null, limit: number): { records: StoredRecord[]; next?: string } {
    const start = sortable(prefix);
    const last = sortable(after ?? "");
    const keys = [...this.#records.keys()].filter((key) => key.startsWith(start) && key > last).sort();
    const records = this.#load(keys.slice(0, limit));
    return { records, next: keys.length > limit ? records.at(-1)!.key : undefined };
  }

  write(writes: HostWrite[]): { version: number } | { conflicts: string[] } {
    const versionOf = (key: string) => BigInt(this.#records.get(sortable(key))?.version ?? 0);
    const conflicts = writes.filter(({ key, version }) => version !== null && version !== versionOf(key));
    if (conflicts.length > 0) return { conflicts: conflicts.map(({ key }) => key) };
    // The host's versions are not ordered either.
    const version = Math.imul(++this.#writes, 0x9e37_79b1) >>> 0;
    for (const { key, value } of writes) {
      if (value) this.#records.set(sortable(key), { key, value, version });
      else this.#records.delete(sortable(key));
    }
    return { version };
  }

  #load(keys: string[]): StoredRecord[] {
    const records = keys.map((key) => this.#records.get(key)!);
    return records.map(({ key, value, version }) => ({ key, version, value: decodeJson(value, "record") }));
  }
}
