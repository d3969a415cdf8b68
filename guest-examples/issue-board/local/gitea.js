// A temporary Gitea, in which `ada` and `bob` have opened issues in each other's repositories.
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import { answers, directory, run, serve } from "./services.js";

const FAULTS = ["is slow", "has a typo", "lacks a title", "breaks on phones", "needs a test"];
const USERS = ["ada", "bob"];
const REPOSITORIES = {
  "ada/website": ["The home page", "The blog", "The shop", "The search", "The <footer>"],
  "ada/handbook": ["The index", "The glossary"],
  "ada/prototype": ["The demo"],
  "bob/game": ["The menu"],
};

/** Starts the server, and returns an access token of each user. Both have `password`. */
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
  for (const name of USERS) {
    const user = `--username ${name} --password ${password} --email ${name}@example.com --must-change-password=false`;
    await run("gitea", args(`admin user create ${user}`), { env });
  }
  const check = answers(`http://127.0.0.1:${port}/api/healthz`);
  await serve("gitea", "gitea", [...args("web --pid"), join(home, "pid")], { env, check, signal: "SIGKILL" });

  async function post(user, path, body) {
    const headers = { authorization: `Basic ${btoa(`${user}:${password}`)}`, "content-type": "application/json" };
    const url = `http://127.0.0.1:${port}/api/v1${path}`;
    const response = await fetch(url, { method: "POST", headers, body: JSON.stringify(body) });
    if (!response.ok) throw new Error(`${url}: ${await response.text()}`);
    return response.json();
  }
  for (const [repository, parts] of Object.entries(REPOSITORIES)) {
    const [owner, name] = repository.split("/");
    await post(owner, "/user/repos", { name });
    const titles = FAULTS.flatMap((fault) => parts.map((part) => `${part} ${fault}`));
    for (const [index, title] of titles.entries()) {
      await post(USERS[index % 2], `/repos/${repository}/issues`, { title });
    }
  }
  const token = { name: "issue-board", scopes: ["read:user", "write:issue"] };
  const createToken = async (user) => (await post(user, `/users/${user}/tokens`, token)).sha1;
  return { ada: await createToken("ada"), bob: await createToken("bob") };
}
