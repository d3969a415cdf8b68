import { type Context, Failure, connector } from "forebay-sdk";
import Papa from "papaparse";

const BATCH_ROWS = 500;

/** Returns the length of the complete rows at the start of `text`. A line break within quotes ends no row. */
function completeLength(text: string): number {
  let end = text.lastIndexOf("\n");
  let quotes = text.slice(0, end + 1).split('"').length - 1;
  while (quotes % 2 === 1) {
    const previous = text.lastIndexOf("\n", end - 1);
    quotes -= text.slice(previous + 1, end).split('"').length - 1;
    end = previous;
  }
  return end + 1;
}

function parse(text: string): string[][] {
  const { data, errors } = Papa.parse<string[]>(text, { delimiter: ",", skipEmptyLines: true });
  if (errors.length > 0) throw Failure.invalidInput(`the file is not CSV: ${errors[0].message}`);
  return data;
}

/** Yields the rows of each chunk of a file, which is never in memory as a whole. */
async function* readRows(file: Blob): AsyncGenerator<string[][]> {
  let rest = "";
  for await (const chunk of file.stream().pipeThrough(new TextDecoderStream())) {
    const text = rest + chunk;
    const length = completeLength(text);
    rest = text.slice(length);
    yield parse(text.slice(0, length));
  }
  yield parse(rest);
}

async function contacts(ctx: Context) {
  const { path } = ctx.event.json<{ path: string }>();
  const file = (await ctx.destination("files").get(path)).blob;
  const batch: Record<string, string>[] = [];
  let columns: string[] | undefined;
  let imported = 0;

  async function flush() {
    imported += batch.length;
    await ctx.destination("crm").post("/contacts/batch", { json: { contacts: batch.splice(0) } });
  }

  for await (const rows of readRows(file)) {
    columns ??= rows.shift();
    for (const row of rows) {
      batch.push(Object.fromEntries(columns!.map((name, index) => [name, row[index]])));
      if (batch.length === BATCH_ROWS) await flush();
    }
  }
  if (batch.length > 0) await flush();
  return { imported };
}

export default connector({ flows: { contacts } });
