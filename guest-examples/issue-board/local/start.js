// `npm start`: runs the application with a temporary Forebay, PostgreSQL and Gitea, until Ctrl-C.
import { randomBytes } from "node:crypto";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";

import { startGitea } from "./gitea.js";
import { startPostgres } from "./postgres.js";
import { answers, directory, findPorts, inherited, run, serve, stop } from "./services.js";

for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) process.on(signal, () => stop());
await start().catch(stop);

async function start() {
  const [app, gitea, postgres, intake, admin] = await findPorts(5);
  const url = (port) => `http://127.0.0.1:${port}`;
  const password = randomBytes(12).toString("hex");
  const adminToken = randomBytes(16).toString("hex");
  const notificationSecret = process.env.NOTIFICATION_SECRET ?? `whsec_${randomBytes(24).toString("base64")}`;

  console.log("Starting PostgreSQL and Gitea");
  const schema = `CREATE ROLE forebay LOGIN PASSWORD '${password}'; ${readFileSync("schema.sql", "utf8")}`;
  const [databaseUrl, tokens] = await Promise.all([
    startPostgres(postgres, password, schema),
    startGitea(gitea, password),
  ]);

  console.log("Starting Forebay, and building the pack");
  const data = join(directory, "forebay");
  mkdirSync(join(data, "secrets"), { recursive: true, mode: 0o700 });
  writeFileSync(join(data, "secrets/notifications"), notificationSecret, { mode: 0o600 });
  const config = join(directory, "forebay.toml");
  const ports = { 3000: app, 3001: gitea, 5432: postgres };
  writeFileSync(config, readFileSync("forebay.toml", "utf8").replace(/(?<=127.0.0.1:)\d+/g, (port) => ports[port]));
  const env = { ...inherited, FOREBAY_ADMIN_TOKEN: adminToken };
  const listeners = ["--intake", `127.0.0.1:${intake}`, "--admin", `127.0.0.1:${admin}`];
  await serve("forebay", "forebay", ["serve", "--config", config, "--data", data, ...listeners], {
    env,
    check: answers(`${url(admin)}/readyz`),
  });
  const output = await run("sh", ["setup.sh"], {
    env: { ...env, FOREBAY_ADMIN_URL: url(admin), DB_PASSWORD: password, GITEA_API: `${url(gitea)}/api/v1` },
  });

  // The application gets only these variables, and so no admin token.
  await serve("application", process.execPath, ["server.js"], {
    env: {
      PORT: app,
      ORIGIN: url(app),
      DATABASE_URL: databaseUrl,
      FOREBAY_ADMIN_URL: url(admin),
      FOREBAY_PUBLIC_URL: url(intake),
      APPLICATION_TOKEN: output.split("\n").at(-1),
      NOTIFICATION_SECRET: notificationSecret,
    },
    check: answers(url(app)),
  });

  console.log(`
Application:    ${url(app)}
Ada's token:    ${tokens.ada}
Bob's token:    ${tokens.bob}

Gitea:          ${url(gitea)}
Their password: ${password}
Console:        ${url(admin)}/console/
Admin token:    ${adminToken}
Database:       ${databaseUrl}
Logs:           ${directory}

Ctrl-C stops everything, and deletes its data.`);
}
