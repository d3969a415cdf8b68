// Starts the example's programs, for `start.js` and for its test.
import { randomBytes } from "node:crypto";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import { answers, directory, inherited, run, serve } from "../../issue-board/local/services.js";
import { KEYS } from "./stand-ins.js";

const cwd = join(import.meta.dirname, "..");
const secrets = join(directory, "secrets");
mkdirSync(secrets, { mode: 0o700 });
writeFileSync(join(secrets, "credentials.key"), randomBytes(32).toString("base64"), { mode: 0o600 });

export const adminToken = randomBytes(16).toString("hex");
export const url = (port) => `http://127.0.0.1:${port}`;

/** Starts a host on the ports `intake` and `admin`. It uses SQLite, unless `env` names a database. */
export function startHost(name, ports, { intake, admin, env }) {
  const actual = { 3000: ports.app, 3001: ports.standIns, 8080: ports.intake };
  const config = join(directory, `${name}.toml`);
  const text = readFileSync(join(cwd, "forebay.toml"), "utf8");
  writeFileSync(config, text.replace(/(?<=127.0.0.1:)\d+/g, (port) => actual[port]));
  const files = ["--config", config, "--data", join(directory, name), "--secrets", secrets];
  const listeners = ["--intake", `127.0.0.1:${intake}`, "--admin", `127.0.0.1:${admin}`];
  return serve(name, "forebay", ["serve", ...files, ...listeners], {
    env: { ...inherited, ...env, FOREBAY_ADMIN_TOKEN: adminToken },
    check: answers(`${url(admin)}/readyz`),
  });
}

/** Runs `setup.sh`, and starts the application with the token that it has printed. */
export async function startApplication(ports, webhookSecret) {
  const MAIL_SECRET_FILE = join(directory, "mail-secret");
  writeFileSync(MAIL_SECRET_FILE, webhookSecret, { mode: 0o600 });
  const FOREBAY_ADMIN_URL = url(ports.admin);
  const apis = { MAIL_API: `${url(ports.standIns)}/mail`, SLACK_API: `${url(ports.standIns)}/slack` };
  const keys = { FOREBAY_ADMIN_TOKEN: adminToken, OPENAI_KEY: KEYS.openai, MAIL_SECRET_FILE };
  const output = await run("sh", ["setup.sh"], { cwd, env: { ...inherited, ...apis, ...keys, FOREBAY_ADMIN_URL } });
  const env = {
    PORT: ports.app,
    ORIGIN: url(ports.app),
    FOREBAY_ADMIN_URL,
    FOREBAY_PUBLIC_URL: url(ports.intake),
    APPLICATION_TOKEN: output.split("\n").at(-1),
  };
  await serve("application", process.execPath, ["server.js"], { cwd, env, check: answers(url(ports.app)) });
}
