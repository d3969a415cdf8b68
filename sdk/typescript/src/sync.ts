// The helper for paged syncs, which keeps a table of the application equal to a provider's data.
//
// Changes come from webhooks and from *rounds*. A round saves everything that the provider lists, and deletes the rows
// of everything else. Each execution of its flow deals with a few pages, and passes its `Position` to the next.
//
// After its first *pass* over all pages, a round usually knows that no row has been deleted (see sync-listing.ts).
// Otherwise it finds out which by mark and sweep. It writes a *mark* for each listed key, a record in the host's
// key-value store, and has the host delete the marks of earlier rounds. A row without one is *missing*, unless its
// webhook arrived after the round began. Pages can shift while they are read, so missing rows are deleted only once
// another pass has found none of them.
//
// Two passes also agree if the provider is at fault, so a mass deletion needs a confirmation. That is the input of a
// later round, because one that waited for it would hold back all others, and then act on an old listing.
//
// A listed record gets the time at which its round began, because the provider's cursor may read a snapshot from then.
// sync-table.ts explains why the table converges despite concurrent webhooks.
//
// sdk/rust/src/sync.rs is the same helper for Rust, with the same records.

import { ambient } from "./ambient.js";
import type { Context } from "./context.js";
import { Failure, unwrapFailure } from "./failure.js";
import { type RecordWrite, Records, isMassDeletion } from "./records.js";
import { Listing, type ListingState, type Summary, addKeys } from "./sync-listing.js";
import { BATCH_KEYS_MAX, type Entry, Table, toVersion } from "./sync-table.js";
import { type Key, codec, encodeJson } from "./text.js";

/** How often a round lists everything in search of the records that it has missed. */
const PASSES_MAX = 4;
/** This many pages of a pass get an execution each, so that a new connection shows its rows and progress at once. */
const SINGLE_PAGES = 10;
/** Afterwards, an execution lists further pages until it reaches one of these, which are far below a run's limits. */
const EXECUTION_PAGES_MAX = 20;
const EXECUTION_JOURNAL_BYTES_MAX = 1024 * 1024;
const EXECUTION_MS_MAX = 5_000;
/** How many pages in a row may repeat the cursor or the keys of the one before. */
const REPEATED_PAGES_MAX = 10;
/** A provider that filters after paging can have many empty pages in a row. */
const EMPTY_PAGES_MAX = 1_000;
/** For how long rounds revisit a deletion. After that, only webhooks look it up. */
const DELETION_LIFETIME_MS = 7 * 86_400_000;
/** Begins the dedup keys of the flows that connect and disconnect, which cannot continue as new executions. */
const CONNECTION_KEY_PREFIX = "forebay:connection:";
/** How many rows one execution compares, and how many summaries of batches it marks. */
const COMPARED_ROWS_MAX = 1_000;
const MARKED_SUMMARIES_MAX = 10;
const REPORTED_RECORDS_MAX = 100;
/** If this many records are skipped and none is saved, the round fails, because the pack is probably at fault. */
const SUSPECT_SKIPS_MIN = 10;

/**
 * A number that grows with each edit, or a time. Text must be a number or ISO 8601. The version is unknown if it is
 * absent, `null` or empty. Any other value skips its record, or fails a webhook's `delete`.
 */
export type SyncVersion = number | bigint | string | Date | null | undefined;

/** A page of the provider's records. */
export interface SyncPage<T, Cursor> {
  records: T[];
  /** The cursor of the next page, which must be JSON. After the last page, it is absent, `null`, `false` or empty. */
  next?: Cursor | null | false;
  /**
   * The number of records on all pages, if the provider says. A listing that has fewer deletes nothing. A value that is
   * not a count, such as `"5"` or `NaN`, fails the round.
   */
  total?: number | null;
}

/** Describes how the records of a provider become the rows of a table. */
export interface SyncDefinition<T, Row extends object, Cursor> {
  /** Up to 64 letters, digits, `_` and `-`. The rows are also kept as the records `NAME/KEY`. */
  name: string;
  /** Fetches a page. The first has no cursor. */
  page(ctx: Context, cursor: Cursor | undefined): Promise<SyncPage<T, Cursor>>;
  /** Returns what identifies a record. */
  key(record: T): Key | null | undefined;
  /** Returns what tells the newer of two copies of a record. */
  version(record: T): SyncVersion;
  /** Returns what to save, as plain JSON of at most 256 KiB and 100 levels. If this throws, the record is skipped. */
  row(record: T): Row;
  /** Inserts or updates up to 250 rows, and must be safe to repeat. A status of 409 or 422 refuses one of them. */
  save(ctx: Context, rows: Row[]): unknown;
  /** Deletes the rows of up to 250 keys, which may not exist. A status of 409 or 422 refuses one of them. */
  delete(ctx: Context, keys: string[]): unknown;
}

/** A record that was not saved or deleted. The next round tries again. */
export interface SkippedRecord {
  /** The beginning of its key, if it has one. */
  key: string | null;
  reason: string;
}

/** The result of a round. */
export interface SyncReport {
  /** The number of rows that were saved, changed or not. */
  saved: number;
  /** The number of rows that were deleted, including those that webhooks had deleted before. */
  deleted: number;
  /** The number of records that were skipped. */
  skipped: number;
  /** The first 100 of those. The logs of the round's runs have the others. */
  reasons: SkippedRecord[];
  /** If `false`, missing rows were kept: the listings were short or disagreed, or the deletion is `unconfirmed`. */
  complete: boolean;
  /** The number of rows that were kept because their deletion needs `confirm_deletions`, if there are any. */
  unconfirmed?: number;
}

/** The progress that a round sets after each execution. The numbers are those of the current pass. */
export interface SyncProgress {
  /** Counts from 1. A round lists up to four times, if stored rows were missing or listed with a lower version. */
  pass: number;
  /** The number of pages that were listed. */
  pages: number;
  /** The number of records on those pages. */
  records: number;
  /** The number of records that were skipped. */
  skipped: number;
  /** The number of records on all pages, if the provider says. */
  total: number | null;
}

/** Keeps a table equal to a provider's records. Create one with {@link sync}. */
export interface Sync<T> {
  /**
   * Saves all of the provider's records, and deletes the rows of all others.
   *
   * Return this from one of the pack's `flows`, which then continues as itself every few pages. Its input must be
   * absent or an object, which gains the property `sync`. Give all rounds the same source, such as that of their
   * schedule, so that they do not overlap. The run's progress is a {@link SyncProgress}.
   *
   * A mass deletion is only reported, unless the input's `confirm_deletions` is at least its number of rows. So is any
   * deletion if a record is listed without a key.
   */
  round(ctx: Context): Promise<SyncReport | undefined>;
  /** Saves a webhook's record, unless a newer one or its deletion is known. Returns why it was skipped, if it was. */
  save(ctx: Context, record: T): Promise<SkippedRecord | undefined>;
  /**
   * Deletes a row for a webhook, unless a newer version is known. Returns why it was skipped, if it was.
   *
   * A webhook with a higher `version` brings the row back. Without one, only a later round does.
   */
  delete(ctx: Context, key: Key, version?: SyncVersion): Promise<SkippedRecord | undefined>;
  /**
   * Deletes the rows and the records of the run's connection.
   *
   * Return this from one of the pack's `flows`, which then continues as itself for each page. A flow that cannot, such
   * as `on_disconnect`, can await it for all pages at once, or else `call` such a flow.
   */
  clear(ctx: Context): Promise<void>;
}

/** One listing of all pages. */
interface Pass {
  cursor?: unknown;
  pages: number;
  /** The number of records, with duplicates. */
  listed: number;
  total?: number;
  /** The fingerprint of the previous page's keys. */
  keys?: string;
  /** How many pages in a row have repeated the cursor or the keys of the one before. */
  stalled: number;
  /** The fingerprint of an earlier cursor. If that cursor comes up again, the pages form a cycle. */
  landmark?: string;
  /** How many of the stored rows the round has and has not seen. */
  found: number;
  missing: number;
  /** Only a pass that begins with its round can rely on the seal, or seal. */
  listing?: ListingState;
  /** The checksum of the stored rows that have been compared. */
  checksum?: number;
}

/** The state of a round, which each execution passes to the next. */
interface Position {
  /** The host's number for the round. Its sweep spares the records that have been written since it began. */
  round: number;
  /** Absent if an SDK without marks began the round. That round starts again, or all its rows would be missing. */
  usesMarks?: boolean;
  /** When the round began. All of its changes get this time, by which they are ordered with those of webhooks. */
  at: number;
  /**
   * Lists pages, compares their keys with those of the rows, marks the listed keys and sweeps the other marks, counts
   * the missing rows, records that those are gone, and deletes all rows that are gone.
   */
  phase: "list" | "compare" | "sweep" | "count" | "mark" | "delete" | "end";
  /** The last key that a phase after `list` has dealt with. */
  after?: string;
  pass: Pass;
  passes: number;
  /** How many rows were missing after the previous pass, if that pass listed as many records as it should. */
  missing?: number;
  /** Whether a record has been listed without a key. Any missing row may then be its own. */
  hasKeyless?: boolean;
  report: SyncReport;
}

/** Defines a paged sync. It copes with pages that repeat or miss records, and with webhooks during a round. */
export function sync<T, Row extends object = object, Cursor = unknown>(
  definition: SyncDefinition<T, Row, Cursor>,
): Sync<T> {
  if (!/^[\w-]{1,64}$/.test(definition.name ?? "")) {
    throw Failure.reject("the name of a sync must have 1 to 64 letters, digits, `_` and `-`");
  }
  // The pack's own code may never mention `records`.
  ambient.Records = Records;
  return {
    async round(ctx) {
      const input = readInput(ctx);
      const position = input.sync?.usesMarks ? input.sync : await beginRound(ctx);
      const confirmed = typeof input.confirm_deletions === "number" ? input.confirm_deletions : 0;
      await new Round(ctx, definition, position).advance(confirmed);
      ctx.progress(progressOf(position));
      if (position.phase === "end") return endRound(ctx, position.report);
      return ctx.continueAs(ctx.event.route, { ...input, sync: position });
    },
    async save(ctx, record) {
      const table = new Table(ctx, definition);
      const change = table.read(record, "edited", ctx.event.receivedAt);
      if (change) await table.apply(change);
      return noteSkipped(ctx, table.skipped);
    },
    async delete(ctx, id, version) {
      const table = new Table(ctx, definition);
      const key = table.readKey(() => id);
      if (key) await table.apply({ key, kind: "deleted", version: toVersion(version), at: ctx.event.receivedAt });
      return noteSkipped(ctx, table.skipped);
    },
    clear: (ctx) => clear(ctx, definition),
  };
}

/**
 * Records the deletion of each page of rows before it changes the table, so that a run which is saving one of them
 * notices, and deletes it again. The `gone` entries stay until the table has followed, so a run that fails can simply
 * be started again.
 */
async function clear<T, Row extends object>(ctx: Context, definition: SyncDefinition<T, Row, any>): Promise<void> {
  const { event, records } = ctx;
  const { rows, seen, gone, revision } = new Table(ctx, definition);
  const entries = `sync:${definition.name}/`;
  // No such record exists. Reading it tells the host what the statements that follow are for.
  await records.get(`${entries}clear`);
  const canContinue = event.trigger === "start" && !event.dedupKey.startsWith(CONNECTION_KEY_PREFIX);
  // A run that has recorded a deletion may have failed before it reached the table.
  for (const prefix of [rows, gone]) {
    for (;;) {
      const page = await records.list({ prefix, limit: BATCH_KEYS_MAX });
      const keys = page.records.map(({ key }) => key.slice(prefix.length));
      if (keys.length === 0) break;
      if (prefix === rows) {
        const value: Entry = { at: event.receivedAt };
        const writes: RecordWrite[] = keys.map((key) => ({ key: gone + key, value }));
        for (const key of [revision, ...keys.flatMap((key) => [rows + key, seen + key])]) {
          writes.push({ key, delete: true });
        }
        await records.write(writes);
      }
      await definition.delete(ctx, [...keys]);
      await records.write(keys.map((key) => ({ key: gone + key, delete: true })));
      if (page.next === undefined) break;
      if (canContinue) return ctx.continueAs(event.route, event.body.length > 0 ? event.json() : null);
    }
  }
  await records.deletePrefix(entries);
}

function readInput({ event }: Context): { sync?: Position; confirm_deletions?: unknown } {
  const input = event.trigger === "start" ? (event.body.length > 0 ? (event.json() ?? {}) : {}) : undefined;
  if (typeof input === "object" && !Array.isArray(input)) return input;
  throw Failure.reject("a round needs one of the pack's `flows`, with an object or no input: use `ctx.continueAs`");
}

async function beginRound(ctx: Context): Promise<Position> {
  const round = await ctx.records.beginRound();
  const listing = { batches: 0, checksum: 0, isUnchanged: true, maySeal: true };
  // A webhook of the same millisecond counts as later.
  const at = Date.now() - 1;
  return { round, usesMarks: true, at, phase: "list", pass: { ...newPass(), listing }, passes: 1, report: newReport() };
}

const newPass = (): Pass => ({ pages: 0, listed: 0, stalled: 0, found: 0, missing: 0 });
const newReport = (): SyncReport => ({ saved: 0, deleted: 0, skipped: 0, reasons: [], complete: true });
/** Only a pass with as many records as the provider's total is evidence that a row is gone. */
const isWhole = ({ listed, total }: Pass) => listed >= (total ?? 0);
const fingerprint = (value: unknown) => codec.fingerprint(encodeJson(value, "cursor"));

function progressOf({ pass, passes, report }: Position): SyncProgress {
  return { pass: passes, pages: pass.pages, records: pass.listed, skipped: report.skipped, total: pass.total ?? null };
}

function endRound(ctx: Context, report: SyncReport): SyncReport {
  const { saved, deleted, skipped, reasons, complete, unconfirmed } = report;
  if (saved + deleted === 0 && skipped >= SUSPECT_SKIPS_MIN) {
    const [{ reason }] = reasons;
    throw Failure.reject(`the round has skipped all of its ${skipped} records, the first because: ${reason}`);
  }
  const suffix = unconfirmed ? `, ${unconfirmed} deletions need confirmation` : complete ? "" : ", incomplete";
  ctx.note(`saved ${saved}, deleted ${deleted}, skipped ${skipped}${suffix}`);
  return report;
}

function noteSkipped(ctx: Context, [skipped]: SkippedRecord[]): SkippedRecord | undefined {
  if (skipped) ctx.note("skipped a record");
  return skipped;
}

/** The part of a round that one run does. */
class Round<T, Row extends object> {
  readonly #ctx: Context;
  readonly #definition: SyncDefinition<T, Row, any>;
  readonly #position: Position;
  readonly #table: Table<T, Row>;
  readonly #listing: Listing<T, Row>;

  constructor(ctx: Context, definition: SyncDefinition<T, Row, any>, position: Position) {
    this.#ctx = ctx;
    this.#definition = definition;
    this.#position = position;
    this.#table = new Table(ctx, definition);
    position.pass.listing ??= { batches: 0, checksum: 0, isUnchanged: false, maySeal: false };
    this.#listing = new Listing(ctx, this.#table, position.pass.listing);
  }

  /** Does the next part of the current phase. `confirmed` is the input's `confirm_deletions`. */
  async advance(confirmed: number): Promise<void> {
    const { phase, report } = this.#position;
    if (phase === "list") await this.#list();
    else if (phase === "compare") await this.#compare();
    else if (phase === "sweep") await this.#sweep();
    else if (phase === "count") await this.#count(confirmed);
    else if (phase === "mark") await this.#mark();
    else await this.#delete();
    report.skipped += this.#table.skipped.length;
    report.reasons = [...report.reasons, ...this.#table.skipped].slice(0, REPORTED_RECORDS_MAX);
  }

  async #list(): Promise<void> {
    const position = this.#position;
    const startedAt = Date.now();
    let hasNext = true;
    try {
      for (let pages = 0; hasNext && (pages === 0 || this.#mayListMore(pages, startedAt)); pages++) {
        hasNext = await this.#listPage();
      }
    } catch (error) {
      // The pages before are saved all the same. But the host only repeats a request that no other step has followed.
      const failure = unwrapFailure(error);
      if (!(failure instanceof Failure && failure.kind === "retry-step")) await this.#listing.flush();
      throw error;
    }
    await this.#listing.flush();
    position.report.saved += this.#listing.saved;
    if (this.#table.skipped.some(({ key }) => !key)) position.hasKeyless = true;
    if (hasNext) return;
    if (await this.#listing.finish()) this.#keepRows();
    else position.phase = position.passes === 1 && !position.pass.listing!.hasDisputes ? "compare" : "sweep";
  }

  /** Returns whether this execution has room for another page. Its output and its log have limits too. */
  #mayListMore(pages: number, startedAt: number): boolean {
    const { journalBytes, hasOutput } = ambient.steps;
    if (this.#position.pass.pages <= SINGLE_PAGES || hasOutput || this.#table.skipped.length > 0) return false;
    const elapsed = Date.now() - startedAt;
    return pages < EXECUTION_PAGES_MAX && journalBytes < EXECUTION_JOURNAL_BYTES_MAX && elapsed < EXECUTION_MS_MAX;
  }

  /** Adds the next page to the listing, and returns whether another follows. */
  async #listPage(): Promise<boolean> {
    const { at, pass } = this.#position;
    const { records, next, total } = await this.#definition.page(this.#ctx, pass.cursor);
    if (!Array.isArray(records)) throw Failure.reject("the `records` of a page must be an array");
    // Some providers give a total of 0 beyond the last page, or none.
    if (total != null && (pass.pages === 0 || records.length > 0)) {
      if (!Number.isInteger(total) || total < 0) {
        const found = typeof total === "number" ? total : `of type ${typeof total}`;
        throw Failure.reject(`the \`total\` of a page must be an integer of at least 0, but is ${found}`);
      }
      pass.total = Math.min(total, pass.total ?? Infinity);
    }
    const changes = records.map((record) => this.#table.read(record, "listed", at)).filter((change) => !!change);
    await this.#listing.add(changes);

    pass.pages += 1;
    pass.listed += records.length;
    if (next == null || next === false || next === "") return false;
    turnPage(pass, next, changes.map(({ key }) => key));
    return true;
  }

  /** Adds the next page of rows to their checksum, and after the last one compares that with the listing's. */
  async #compare(): Promise<void> {
    const position = this.#position;
    const { pass } = position;
    pass.checksum = addKeys(pass.checksum ?? 0, await this.#nextKeys(COMPARED_ROWS_MAX));
    if (position.after !== undefined) return;
    if (pass.checksum !== pass.listing!.checksum) return void (position.phase = "sweep");
    await this.#listing.seal();
    this.#keepRows();
  }

  /** Marks the keys of the next summaries, and after the last ones sweeps the marks of earlier rounds. */
  async #sweep(): Promise<void> {
    const { records } = this.#ctx;
    const position = this.#position;
    const { marks } = this.#table;
    const summaries = await this.#nextRecords<Summary>(this.#table.summaries, MARKED_SUMMARIES_MAX);
    for (const { value } of summaries) await records.write(value.keys.map((key) => ({ key: marks + key, value: 0 })));
    if (position.after !== undefined) return;
    await records.sweep(marks, position.round, { confirmDeletions: Infinity });
    position.phase = "count";
  }

  /** Ends the search for missing rows, and deletes none of those that it has found. */
  #keepRows(): void {
    const { pass, report } = this.#position;
    report.complete = isWhole(pass) && pass.missing === 0;
    if (!report.complete) console.warn("the listings are short or disagree: missing rows are kept");
    this.#position.phase = "delete";
  }

  /**
   * Counts the missing rows of the next page, and after the last one decides whether to delete them or to list again.
   *
   * An unchanged count of missing rows shows that this pass has found none of them.
   */
  async #count(confirmed: number): Promise<void> {
    const position = this.#position;
    const { pass } = position;
    const { found, missing } = await this.#findMissing();
    pass.found += found;
    pass.missing += missing.length;
    if (position.after !== undefined) return;

    // Pages shift, so one pass can miss a record that exists. Another pass must find none of the missing ones.
    const isLast = position.passes >= PASSES_MAX;
    // A duplicate can take the place of a missed record, so the distinct rows must reach the total too. The last pass
    // does without that, because the provider's total may count the duplicates.
    const hasAll = isWhole(pass) && (pass.found >= (pass.total ?? 0) || isLast);
    const isAgreed = hasAll && pass.missing > 0 && pass.missing === position.missing;
    if (isAgreed && (position.hasKeyless || isMassDeletion(pass)) && pass.missing > confirmed) {
      position.report.complete = false;
      position.report.unconfirmed = pass.missing;
      const input = `{"confirm_deletions": ${pass.missing}}`;
      const rows = `${pass.missing} rows${position.hasKeyless ? ", and some keys" : ""}`;
      console.warn(`the listings lack ${rows}: to delete the rows, start a round with the input ${input}`);
      position.phase = "delete";
    } else if (isAgreed) {
      position.phase = "mark";
    } else if ((pass.missing === 0 && !pass.listing!.hasDisputes) || isLast) {
      this.#keepRows();
    } else {
      position.missing = isWhole(pass) ? pass.missing : undefined;
      position.pass = newPass();
      position.passes += 1;
      position.report = newReport();
      position.phase = "list";
    }
  }

  /** Records the deletion of the missing rows, by giving each a `gone` entry. The next phase changes the table. */
  async #mark(): Promise<void> {
    const { at } = this.#position;
    const { missing } = await this.#findMissing();
    await this.#table.record(missing.map((key) => ({ key, kind: "missing", at })));
    if (this.#position.after === undefined) this.#position.phase = "delete";
  }

  /**
   * Deletes the table's rows for the next page of `gone` entries. Every round does so, because the run that recorded a
   * deletion may have failed before it reached the table, and a delayed statement may have saved the row again.
   */
  async #delete(): Promise<void> {
    const position = this.#position;
    const { gone, past, marks, confirmed } = this.#table;
    const isExpired = ({ at }: Entry) => at + DELETION_LIFETIME_MS < position.at;
    const entries = await this.#nextRecords<Entry>(gone);
    const refused = await this.#table.write(entries.map(({ key }) => ({ key: key.slice(gone.length) })));
    const writes: RecordWrite[] = [];
    for (const { key, value, version } of entries) {
      const rowKey = key.slice(gone.length);
      if (refused.has(rowKey)) continue;
      const done = { ...value, done: true };
      if (isExpired(value)) writes.push({ key, version, delete: true }, { key: past + rowKey, value: done });
      else if (!value.done) writes.push({ key, version, value: done });
      if (value.done) continue;
      position.report.deleted += 1;
      writes.push({ key: marks + rowKey, delete: true });
    }
    // After a conflict, the next round counts these deletions again.
    await this.#table.tryWrite(writes);
    if (position.after !== undefined) return;
    if (position.report.complete) await this.#ctx.records.put(confirmed, { at: position.at });
    position.phase = "end";
  }

  /** Looks through the next page of rows for those that the round has not listed, and no later webhook has saved. */
  async #findMissing(): Promise<{ found: number; missing: string[] }> {
    const { seen, marks } = this.#table;
    const keys = await this.#nextKeys(BATCH_KEYS_MAX);
    const found = await this.#ctx.records.getMany<Entry>(keys.flatMap((key) => [marks + key, seen + key]));
    const isNewer = (key: string) => (found.get(seen + key)?.value.at ?? 0) > this.#position.at;
    const missing = keys.filter((key) => !found.has(marks + key) && !isNewer(key));
    return { found: keys.length - missing.length, missing };
  }

  async #nextKeys(limit: number): Promise<string[]> {
    const { rows } = this.#table;
    return (await this.#nextRecords(rows, limit)).map(({ key }) => key.slice(rows.length));
  }

  async #nextRecords<Value>(prefix: string, limit = BATCH_KEYS_MAX) {
    const { after } = this.#position;
    const { records, next } = await this.#ctx.records.list<Value>({ prefix, after, limit });
    this.#position.after = next;
    return records;
  }
}

/** Moves on to the page `next`, or throws if the listing would never end. */
function turnPage(pass: Pass, next: unknown, pageKeys: string[]): void {
  const cursor = fingerprint(next);
  const keys = fingerprint(pageKeys.sort());
  const isSameCursor = cursor === fingerprint(pass.cursor);
  pass.stalled = isSameCursor || keys === pass.keys ? pass.stalled + 1 : 0;
  const stalledMax = pageKeys.length === 0 && !isSameCursor ? EMPTY_PAGES_MAX : REPEATED_PAGES_MAX;
  if (pass.stalled >= stalledMax || (!isSameCursor && cursor === pass.landmark)) {
    throw Failure.reject(`the listing repeats itself after ${pass.pages} pages: check the \`next\` of its pages`);
  }
  // Moving the landmark at each power of two finds a cycle of any length (Brent's algorithm).
  if ((pass.pages & (pass.pages - 1)) === 0) pass.landmark = cursor;
  pass.cursor = next;
  pass.keys = keys;
}
