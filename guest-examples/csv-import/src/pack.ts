import { type Context, connector } from "forebay-sdk";

import { readRecords } from "./csv.js";

const BATCH_ROWS = 500;

async function contacts(ctx: Context) {
  const { path, charset } = ctx.event.json<{ path: string; charset?: string }>();
  const file = (await ctx.destination("files").get(path)).blob;
  const batch: Record<string, string>[] = [];
  let imported = 0;

  async function flush() {
    imported += batch.length;
    await ctx.destination("crm").post("/contacts/batch", { json: { contacts: batch.splice(0) } });
  }

  for await (const records of readRecords(file, charset)) {
    for (const record of records) {
      batch.push(record);
      if (batch.length === BATCH_ROWS) await flush();
    }
  }
  if (batch.length > 0) await flush();
  return { imported };
}

export default connector({ flows: { contacts } });
