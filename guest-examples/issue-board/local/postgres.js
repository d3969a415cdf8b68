// A temporary PostgreSQL with the application's database.
import { chownSync, existsSync, mkdirSync, readdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import pg from "pg";

import { directory, run, serve } from "./services.js";

/** Debian keeps the server's programs off the PATH. */
const DEBIAN = "/usr/lib/postgresql";

/** Starts the server, executes `schema` in a new database, and returns the URL of that. */
export async function startPostgres(port, password, schema = "") {
  const versions = existsSync(DEBIAN) ? readdirSync(DEBIAN) : [];
  const bin = versions.map((version) => join(DEBIAN, version, "bin")).findLast((path) => existsSync(`${path}/initdb`));
  const program = (name) => join(bin ?? "", name);
  const home = join(directory, "postgres");
  const options = { cwd: home };
  mkdirSync(home, { mode: 0o700 });
  writeFileSync(join(home, "password"), password);
  // PostgreSQL refuses to run as root.
  if (process.getuid() === 0) {
    options.uid = Number(await run("id", ["-u", "nobody"]));
    options.gid = Number(await run("id", ["-g", "nobody"]));
    chownSync(home, options.uid, options.gid);
  }
  const init = ["--username=board", "--pwfile=password", "--auth=scram-sha-256", "--encoding=UTF8", "--locale=C"];
  await run(program("initdb"), [...init, "--no-sync", "data"], options);

  const url = (database) => `postgres://board:${password}@127.0.0.1:${port}/${database}`;
  const args = ["-D", "data", "-h", "127.0.0.1", "-p", port, "-k", ""];
  const check = () => execute(url("postgres"), "SELECT 1");
  await serve("postgres", program("postgres"), args, { ...options, check, signal: "SIGINT" });
  await execute(url("postgres"), "CREATE DATABASE board");
  await execute(url("board"), schema);
  return url("board");
}

async function execute(url, sql) {
  const client = new pg.Client(url);
  await client.connect();
  await client.query(sql).finally(() => client.end());
}
