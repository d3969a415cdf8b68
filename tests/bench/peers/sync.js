// The plain script of `forebay-bench sync`: pages through an API and upserts its issues, in a transaction for each
// page. It finds no deletions, and cannot resume. At its end, it prints its own CPU time in seconds.
//
//   node sync.js API_URL DATABASE_URL rows|pages
//
// With `rows`, it executes the statement of the pack `ts-sync` for each issue, and with `pages` one for each page.
import pg from "pg";

const [api, connectionString, mode] = process.argv.slice(2);
const COLUMNS = ["id", "title", "state", "updated_at"];
const upsert = (source) => `
  INSERT INTO issue (tenant, id, title, state, updated_at) ${source}
  ON CONFLICT (tenant, id) DO UPDATE
  SET title = excluded.title, state = excluded.state, updated_at = excluded.updated_at
  WHERE issue IS DISTINCT FROM excluded`;
const SAVE_ROW = upsert("VALUES ('demo', $1, $2, $3, $4)");
const SAVE_PAGE = upsert("SELECT 'demo', * FROM unnest($1::bigint[], $2::text[], $3::text[], $4::timestamptz[])");

const client = new pg.Client({ connectionString });
await client.connect();
for (let page = 0; page !== null; ) {
  const { records, next } = await (await fetch(`${api}/issues?page=${page}`)).json();
  if (mode === "pages") {
    await client.query(SAVE_PAGE, COLUMNS.map((name) => records.map((issue) => issue[name])));
  } else {
    await client.query("BEGIN");
    for (const issue of records) await client.query(SAVE_ROW, COLUMNS.map((name) => issue[name]));
    await client.query("COMMIT");
  }
  page = next;
}
await client.end();
const { user, system } = process.cpuUsage();
console.log((user + system) / 1e6);
