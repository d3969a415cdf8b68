// node compare.js DATABASE_URL prepare
// FOREBAY_ADMIN_TOKEN=… node compare.js DATABASE_URL compare ADMIN_ADDRESS named|all
//
// Compares what a flow stores with what node-postgres or mysql2 stores. `prepare` creates a table for each
// type, and prints the statements that the flow `store` of the pack `ts-programs` needs. `compare` puts each value into
// the types that it names, or into all of them.

import mysql from "mysql2/promise";
import pg from "pg";

import { COLUMNS, CONVERTS_ANYTHING, VALUES } from "./values.js";

process.env.TZ = "UTC";
const [url, command, admin, extent] = process.argv.slice(2);
const isPostgres = url.startsWith("postgres");
const family = isPostgres ? "postgres" : "mysql";
const columns = COLUMNS[family];
const driver = await connect();
try {
  await { prepare, compare }[command]();
} finally {
  await driver.end();
}

async function connect() {
  if (isPostgres) {
    const client = new pg.Client(url);
    await client.connect();
    await client.query("SET TIME ZONE 'UTC'");
    return { run: async (sql, values) => (await client.query(sql, values)).rows, end: () => client.end() };
  }
  const connection = await mysql.createConnection({ uri: url.split("?")[0], timezone: "Z", charset: "utf8mb4" });
  await connection.query("SET time_zone = '+00:00', sql_mode = CONCAT_WS(',', @@sql_mode, 'STRICT_ALL_TABLES')");
  async function run(sql, values) {
    // MySQL would convert a parameter to the type that it has had in an earlier execution.
    const [rows] = await connection.execute(sql, values).finally(() => connection.unprepare(sql));
    return rows;
  }
  return { run, end: () => connection.end() };
}

async function prepare() {
  if (isPostgres) {
    await driver.run("CREATE TYPE mood AS ENUM ('happy', '42'); CREATE DOMAIN positive AS bigint CHECK (VALUE > 0)");
  }
  const statements = {};
  for (const [name, [type, declared]] of Object.entries(columns)) {
    await driver.run(`CREATE TABLE t_${name} (id int, v ${type}) ${isPostgres ? "" : "COLLATE utf8mb4_bin"}`);
    const sql = `INSERT INTO t_${name} VALUES (:id, :v)`;
    statements[name] = { sql, types: isPostgres ? {} : { id: "integer", v: declared } };
  }
  console.log(JSON.stringify(statements));
}

async function compare() {
  const problems = [];
  for (const name of Object.keys(columns)) {
    const cases = [];
    for (const [source, shared] of VALUES) {
      const rules = [shared, shared[family] ?? {}];
      const isIn = (list) => rules.some((rule) => rule[list]?.split(" ").includes(name));
      const text = rules.findLast(({ differs = {} }) => name in differs)?.differs[name];
      const own = { source, isStored: isIn("stored"), isRefused: isIn("refused"), text };
      if (extent === "all" || own.isStored || own.isRefused || own.text !== undefined) cases.push(own);
    }
    const [refusals] = await Promise.all([storeWithFlow(name, cases), storeWithDriver(name, cases)]);
    const texts = await readTexts(name);
    for (const [index, own] of cases.entries()) {
      const [ours, theirs] = [texts.get(index + 1), texts.get(-index - 1)];
      const problem = judge(name, own, refusals[index], ours, theirs);
      const [flow, other] = [refusals[index]?.failure ?? ours, theirs].map((text) => JSON.stringify(text));
      if (problem) problems.push(`${own.source} into ${name}: ${problem} (flow ${flow}, driver ${other ?? "refused"})`);
    }
  }
  for (const problem of problems) console.error(problem);
  process.exitCode = problems.length > 0 ? 1 : 0;
}

/** Returns what is wrong with a case. A text is `undefined` if there is no row. */
function judge(name, { isStored, isRefused, text }, refusal, ours, theirs) {
  if (refusal) {
    if (![409, 422].includes(refusal.status) || refusal.row !== 0) return "the failure is no refusal of its row";
    if (!refusal.failure.includes("row 0: ") || refusal.failure.includes("secret")) return "the reason is wrong";
    if (ours !== undefined) return "it was refused, and yet stored";
    if (isRefused) return undefined;
    const isStoredByDriver = theirs !== undefined && !CONVERTS_ANYTHING[family].includes(name);
    return isStored || text !== undefined || isStoredByDriver ? "it was refused" : undefined;
  }
  if (isRefused) return "it was not refused";
  if (text !== undefined) return [text].flat().includes(ours) ? undefined : `it is not ${JSON.stringify(text)}`;
  // A driver takes a string for JSON text, and node-postgres an array for one of PostgreSQL's.
  if (theirs === undefined) return isStored || name === "json" ? undefined : "only the driver refuses it";
  return ours === theirs ? undefined : "it differs";
}

async function storeWithDriver(name, cases) {
  const sql = `INSERT INTO t_${name} VALUES (${isPostgres ? "$1, $2" : "?, ?"})`;
  for (const [index, { source }] of cases.entries()) {
    // mysql2 takes `undefined` for NULL only where it escapes the values itself.
    const value = new Function(`return (${source})`)() ?? (isPostgres ? undefined : null);
    await driver.run(sql, [-index - 1, value]).catch(() => {});
  }
}

/** Returns the refusal of each case, or `null` if it was stored. */
async function storeWithFlow(statement, cases) {
  const input = { statement, sources: cases.map(({ source }, index) => `{ id: ${index + 1}, v: ${source} }`) };
  const response = await fetch(`http://${admin}/api/v1/runs?tenant=demo&wait_ms=60000`, {
    method: "POST",
    headers: { authorization: `Bearer ${process.env.FOREBAY_ADMIN_TOKEN}`, "content-type": "application/json" },
    body: JSON.stringify({ pack: "ts-programs", flow: "store", input }),
  });
  const run = await response.json();
  if (run.status !== "succeeded") throw new Error(`${statement}: ${JSON.stringify(run)}`);
  return run.result;
}

/** Returns the server's own text for each value of a table, by its ID. */
async function readTexts(name) {
  const text = isPostgres ? "v::text" : name === "bytes" ? "CONCAT('\\\\x', LOWER(HEX(v)))" : "CAST(v AS CHAR)";
  const rows = await driver.run(`SELECT id, ${text} AS v FROM t_${name}`);
  return new Map(rows.map(({ id, v }) => [id, v]));
}
