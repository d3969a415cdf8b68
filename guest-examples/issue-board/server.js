// The web application. It keeps no copy of connections or runs, and asks Forebay whenever it shows them.
import { EventEmitter, on } from "node:events";

import express from "express";
import { ApiError, Forebay, VerificationError, hasEnded } from "forebay-sdk/client";

import * as accounts from "./accounts.js";
import * as views from "./views.js";

const { db } = accounts;
const { ORIGIN, PORT } = process.env;
const pack = "issue-board";

const forebay = new Forebay({
  url: process.env.FOREBAY_ADMIN_URL,
  token: process.env.APPLICATION_TOKEN,
  notificationSecret: process.env.NOTIFICATION_SECRET,
});

// Emits a tenant's name when its pages are out of date. Several processes would use PostgreSQL's NOTIFY instead.
const changes = new EventEmitter().setMaxListeners(0);

const app = express();

// Notifications from Forebay

app.post("/notifications", express.raw({ type: "*/*" }), async (request, response) => {
  const notification = await forebay.notifications.verify(request.headers, request.body ?? "");
  const account = await accounts.findByTenant(notification.data.tenant);
  if (account) await handle(account, notification);
  changes.emit(notification.data.tenant);
  response.sendStatus(204);
});

// A notification can come twice, or after a later one. So use its ID, and ask what holds now.
async function handle(account, { id, type, timestamp, data }) {
  const { tenant } = account;
  const tell = (text) =>
    db.query("INSERT INTO notice VALUES ($1, $2, $3, $4) ON CONFLICT (id) DO NOTHING", [
      id, account.id, text, timestamp,
    ]);

  // Any run can fail or get stuck, including one that the pack has started by itself.
  const title = views.TITLES[data.flow] ?? "A background job";
  if (type === "forebay.run.failed") await tell(`${title} has failed.`);
  if (type === "forebay.run.stuck") await tell(`${title} is delayed.`);
  if (type === "forebay.connection.rejected" && (await statusOf(tenant)) === "rejected") {
    await tell("Gitea has rejected your token. Please reconnect.");
  }
  if (type === "forebay.connection.ready" && (await statusOf(tenant)) === "ready") {
    await forebay.runs.start(tenant, { pack, flow: "sync", idempotency_key: id });
  }
}

const statusOf = async (tenant) => (await forebay.connections.get(tenant, "gitea"))?.status;

// Signing up and in

app.use(express.static(`${import.meta.dirname}/public`), express.urlencoded());

app.use(async (request, response, next) => {
  // Browsers name the page that has sent a form, so another site cannot forge one.
  if (request.method === "POST" && request.get("origin") !== ORIGIN) return response.sendStatus(403);
  response.set("content-security-policy", "default-src 'self'; frame-ancestors 'none'");
  response.set("cache-control", "no-store");
  request.account = await accounts.findBySession(request);
  next();
});

const field = (request, name) => String(request.body?.[name] ?? "");

app.get("/", ({ account }, response) => response.send(account ? views.board(account) : views.welcome()));

app.post("/sign-up", async (request, response) => {
  const password = field(request, "password");
  if (password.length < 8) return response.status(422).send(views.welcome("The password is too short."));
  const account = await accounts.createAccount(field(request, "email"), password);
  if (!account) return response.status(409).send(views.welcome("This address already has an account."));
  await signIn(response, account);
});

app.post("/sign-in", async (request, response) => {
  const account = await accounts.authenticate(field(request, "email"), field(request, "password"));
  if (!account) return response.status(403).send(views.welcome("The address or the password is wrong."));
  await signIn(response, account);
});

async function signIn(response, account) {
  // This does nothing if the tenant exists, and so completes a sign-up that was interrupted.
  await forebay.tenants.create(account.tenant);
  await accounts.beginSession(response, account);
  response.redirect(303, "/");
}

// What a user can do. The tenant always comes from the session, and no request names a run.

app.use(({ account }, response, next) => (account ? next() : response.redirect(303, "/")));

app.post("/connect", async (request, response) => {
  const { account } = request;
  try {
    await forebay.connections.submit(account.tenant, "gitea", { token: field(request, "token") });
  } catch (error) {
    if (!(error instanceof ApiError && [409, 422].includes(error.status))) throw error;
    const problem = error.status === 422 ? "Gitea has refused that token." : "We cannot use that token.";
    return response.status(error.status).send(views.board(account, problem));
  }
  response.redirect(303, "/");
});

app.post("/close", async (request, response) => {
  const { tenant } = request.account;
  const repository = field(request, "repository");
  const sql = "SELECT number FROM issue WHERE tenant = $1 AND repository = $2 AND state = 'open' ORDER BY number";
  const numbers = (await db.query(sql, [tenant, repository])).rows.map((row) => row.number);
  await forebay.runs.start(tenant, { pack, flow: "close", input: { repository, numbers } });
  response.redirect(303, "/");
});

app.post("/sign-out", async (request, response) => {
  await accounts.endSession(request);
  changes.emit(request.account.tenant);
  response.redirect(303, "/");
});

app.post("/delete", async ({ account }, response) => {
  // In this order, a failure leaves an account whose user can try again.
  await forebay.tenants.delete(account.tenant);
  await db.query("DELETE FROM account WHERE id = $1", [account.id]);
  response.redirect(303, "/");
});

// The live page: server-sent events with its parts, at once and after each change.

app.get("/events", async (request, response) => {
  const { account } = request;
  const closed = new AbortController();
  const { signal } = closed;
  response.type("text/event-stream").on("close", () => closed.abort());
  // Once it has the headers, the browser opens another stream by itself after any error.
  response.flushHeaders();

  const watched = new Set();
  async function watch(id) {
    watched.add(id);
    for await (const _ of forebay.runs.watch(id, { signal })) changes.emit(account.tenant);
    watched.delete(id);
  }

  const updates = on(changes, account.tenant, { signal });
  changes.emit(account.tenant);
  for await (const _ of updates) {
    if (!(await accounts.findBySession(request))) break;
    const state = await load(account);
    response.write(`data: ${JSON.stringify(views.parts(state))}\n\n`);
    for (const run of state.runs) {
      if (!hasEnded(run) && !watched.has(run.id)) watch(run.id).catch(() => response.destroy());
    }
  }
  response.end();
});

async function load({ id, tenant }) {
  const connection = await forebay.connections.get(tenant, "gitea");
  const runs = [];
  for await (const run of forebay.runs.list(tenant, { pack, limit: 5 })) runs.push(run);

  const select = async (sql, value) => (await db.query(sql, [value])).rows;
  const notices = await select("SELECT * FROM notice WHERE account_id = $1 ORDER BY created_at DESC LIMIT 5", id);
  const issues = await select("SELECT * FROM issue WHERE tenant = $1 ORDER BY id DESC LIMIT 10", tenant);
  const repositories = await select(
    `SELECT repository AS name, count(*)::int AS total, count(*) FILTER (WHERE state = 'open')::int AS open
    FROM issue WHERE tenant = $1 GROUP BY 1 ORDER BY 1`,
    tenant,
  );
  return { connection, runs, notices, issues, repositories };
}

app.use((error, _request, response, _next) => {
  if (error instanceof VerificationError) return response.sendStatus(401);
  if (error.name !== "AbortError") console.error(error);
  if (response.headersSent) response.destroy();
  else response.sendStatus(500);
});

app.listen(PORT, "127.0.0.1");
