// Reads a CSV file in chunks. `TextDecoder` decodes it and Papa Parse splits it. What is in doubt is refused.

import { Failure } from "forebay-sdk";
import Papa from "papaparse";

const SEPARATORS = [",", ";", "\t", "|"];
const BYTE_ORDER_MARKS = { efbbbf: "utf-8", fffe: "utf-16le", feff: "utf-16be" };
/** Bounds the memory that a quote which is never closed can take. */
const ROW_LENGTH_MAX = 2 * 1024 * 1024;
const NAME_CHARSET = "set the input's `charset`, such as `windows-1252`";
const REMOVE_TITLE = "remove any title or total, and quote values that contain the separator";

const isEmpty = (row: string[]) => row.every((field) => field.trim() === "");

/** A byte order mark takes precedence over `charset`, as in a browser. */
async function createDecoder(file: Blob, charset: string | undefined): Promise<TextDecoder> {
  const start = Buffer.from(await file.slice(0, 3).arrayBuffer()).toString("hex");
  const marked = Object.entries(BYTE_ORDER_MARKS).find(([mark]) => start.startsWith(mark))?.[1];
  const declared = /;\s*charset="?([^\s";]+)/i.exec(file.type)?.[1];
  try {
    return new TextDecoder(marked ?? charset ?? declared, { fatal: true });
  } catch {
    throw Failure.invalidInput(`the file's charset is unknown: ${NAME_CHARSET}`);
  }
}

/** Yields the text in chunks, in which every line ends with LF. The last chunk completes the last line. */
async function* readText(file: Blob, charset: string | undefined): AsyncGenerator<string> {
  const decoder = await createDecoder(file, charset);
  const invalid = (cause = "") =>
    Failure.invalidInput(`the file is not valid ${decoder.encoding}${cause}: ${NAME_CHARSET}`);
  let endsWithCr = false;

  function decode(bytes?: Uint8Array): string {
    let text;
    try {
      text = decoder.decode(bytes, { stream: bytes !== undefined });
    } catch (error) {
      throw error instanceof TypeError ? invalid() : error;
    }
    if (text.includes("\0")) throw invalid(", or has NUL like UTF-16 without its byte order mark");
    // A chunk can end between CR and LF.
    const start = endsWithCr && text.startsWith("\n") ? 1 : 0;
    endsWithCr = text.endsWith("\r");
    return text.slice(start).replace(/\r\n?/g, "\n");
  }

  for await (const bytes of file.stream()) yield decode(bytes);
  yield `${decode()}\n`;
}

/** Returns the separator that gives the header the most columns, among those that occur in the first rows. */
function findSeparator(text: string): string {
  const candidates = SEPARATORS.flatMap((delimiter) => {
    const { data } = Papa.parse<string[]>(text, { delimiter, newline: "\n", preview: 20 });
    const rows = data.filter((row) => !isEmpty(row));
    return rows.some((row) => row.length > 1) ? [{ delimiter, columns: rows[0].length }] : [];
  });
  const [best, next] = candidates.sort((a, b) => b.columns - a.columns);
  if (next && best.columns > 1 && best.columns === next.columns) {
    throw Failure.invalidInput("the separator is ambiguous: name it in a first line such as `sep=;`");
  }
  return best?.delimiter ?? ",";
}

/** Yields the complete rows of each chunk. */
async function* readRows(file: Blob, charset: string | undefined): AsyncGenerator<string[][]> {
  let parser: Papa.Parser | undefined;
  let rest = "";
  let count = 0;
  const malformed = (row: number, cause: string) => Failure.invalidInput(`row ${row} is not CSV: ${cause}`);
  for await (const chunk of readText(file, charset)) {
    let text = rest + chunk;
    if (!parser) {
      const named = /^"?sep=(.)"?\n/i.exec(text);
      if (named) text = text.slice(named[0].length);
      parser = new Papa.Parser({ delimiter: named?.[1] ?? findSeparator(text), newline: "\n" });
    }
    // The parser leaves out the last row, which the next chunk may continue.
    const { data, errors, meta }: Papa.ParseResult<string[]> = parser.parse(text, 0, true);
    const error = errors.find(({ row }) => row! < data.length);
    if (error) throw malformed(count + error.row! + 1, error.message);
    count += data.length;
    rest = text.slice(meta.cursor);
    if (rest.length > ROW_LENGTH_MAX) throw malformed(count + 1, "it is too long, or a quote is never closed");
    yield data;
  }
  if (rest !== "") throw malformed(count + 1, "a quote is never closed");
}

function toColumns(header: string[]): string[] {
  const columns = header.map((name) => name.trim());
  const named = columns.filter(Boolean);
  if (new Set(named).size < named.length) throw Failure.invalidInput("two columns have the same name: rename one");
  return columns;
}

function toRecord(columns: string[], row: string[], number: number): Record<string, string> {
  const misfit = (problem: string) => Failure.invalidInput(`row ${number} has ${problem}: ${REMOVE_TITLE}`);
  if (row.length !== columns.length) {
    throw misfit(`${row.length} ${row.length === 1 ? "field" : "fields"}, but the header has ${columns.length}`);
  }
  const unnamed = columns.findIndex((name, index) => name === "" && row[index] !== "");
  if (unnamed >= 0) throw misfit(`a value in column ${unnamed + 1}, which has no name`);
  return Object.fromEntries(columns.map((name, index) => [name, row[index]]).filter(([name]) => name !== ""));
}

/** Yields the records of each chunk of a file, which is never in memory as a whole. The first row names the columns. */
export async function* readRecords(file: Blob, charset?: string): AsyncGenerator<Record<string, string>[]> {
  let columns: string[] | undefined;
  let number = 0;
  for await (const rows of readRows(file, charset)) {
    const records = [];
    for (const row of rows) {
      number++;
      if (isEmpty(row)) continue;
      if (columns) records.push(toRecord(columns, row, number));
      else columns = toColumns(row);
    }
    yield records;
  }
}
