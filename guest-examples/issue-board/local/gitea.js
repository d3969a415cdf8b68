// A temporary Gitea, in which the user `ada` has some issues.
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import { answers, directory, run, serve } from "./services.js";

const FAULTS = ["is slow", "has a typo", "lacks a title", "breaks on phones", "needs a test"];
const REPOSITORIES = {
  website: ["The home page", "The blog", "The shop", "The search", "The <footer>"],
  handbook: ["The index", "The glossary"],
  prototype: ["The demo"],
};

/** Starts the server, and returns an access token of `ada`. */
export async function startGitea(port, password) {
  const home = join(directory, "gitea");
  mkdirSync(home, { mode: 0o700 });
  const settings = `I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = ${port}
ROOT_URL = http://127.0.0.1:${port}/
DISABLE_SSH = true
[database]
DB_TYPE = sqlite3
SQLITE_TIMEOUT = 30000
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
`;
  writeFileSync(join(home, "app.ini"), settings);
  const args = (command) => ["--work-path", home, "--config", join(home, "app.ini"), ...command.split(" ")];
  const env = { ...process.env, HOME: home };
  await run("gitea", args("migrate"), { env });
  const user = `--username ada --password ${password} --email ada@example.com --must-change-password=false`;
  await run("gitea", args(`admin user create ${user}`), { env });
  const check = answers(`http://127.0.0.1:${port}/api/healthz`);
  await serve("gitea", "gitea", args("web"), { env, check, signal: "SIGKILL" });

  async function post(path, body) {
    const headers = { authorization: `Basic ${btoa(`ada:${password}`)}`, "content-type": "application/json" };
    const url = `http://127.0.0.1:${port}/api/v1${path}`;
    const response = await fetch(url, { method: "POST", headers, body: JSON.stringify(body) });
    if (!response.ok) throw new Error(`${url}: ${await response.text()}`);
    return response.json();
  }
  for (const [name, parts] of Object.entries(REPOSITORIES)) {
    await post("/user/repos", { name });
    for (const title of FAULTS.flatMap((fault) => parts.map((part) => `${part} ${fault}`))) {
      await post(`/repos/ada/${name}/issues`, { title });
    }
  }
  return (await post("/users/ada/tokens", { name: "issue-board", scopes: ["read:user", "write:issue"] })).sha1;
}
