// The web application. It keeps no copy of connections or runs, and asks Forebay whenever it shows them.
import { readFileSync } from "node:fs";

import express from "express";
import { ApiError, Forebay, VerificationError, hasEnded } from "forebay-sdk/client";

import * as accounts from "./accounts.js";
import * as views from "./views.js";

const { db } = accounts;
const { FOREBAY_PUBLIC_URL, ORIGIN, PORT } = process.env;
const pack = "issue-board";

const forebay = new Forebay({
  url: process.env.FOREBAY_ADMIN_URL,
  token: process.env.APPLICATION_TOKEN,
  notificationSecret: process.env.NOTIFICATION_SECRET,
});

const app = express();

// Notifications from Forebay

app.post("/notifications", express.raw({ type: "*/*" }), async (request, response) => {
  const notification = await forebay.notifications.verify(request.headers, request.body ?? "");
  const account = await accounts.findByTenant(notification.data.tenant);
  if (account) await handle(account, notification);
  response.sendStatus(204);
});

// A notification can come twice, or after a later one. So use its ID, and ask what holds now.
async function handle(account, { id, type, timestamp, data }) {
  const tell = (text) =>
    db.query("INSERT INTO notice VALUES ($1, $2, $3, $4) ON CONFLICT (id) DO NOTHING", [
      id, account.id, text, timestamp,
    ]);

  // A disconnect fails the sync that is under way, which is no news to the user.
  const connection = await forebay.connections.get(account.tenant, "gitea");
  if (!connection || connection.status === "disconnecting") return;

  // Any run can fail or get stuck. If a job's child fails, so does the job, and one notice is enough.
  const title = views.TITLES[data.flow];
  if (type === "forebay.run.failed" && title && data.cause !== "account_changed") await tell(`${title} has failed.`);
  if (type === "forebay.run.stuck") await tell(`${title ?? "A background job"} is delayed.`);
  if (type === "forebay.connection.rejected" && connection.status === "rejected") {
    await tell("Gitea has rejected your token. Please replace it.");
  }
}

// Signing up and in

app.use(express.static(`${import.meta.dirname}/public`), express.urlencoded());

// The client is one module, so the page needs no bundler.
const client = readFileSync(new URL(import.meta.resolve("forebay-sdk/client")));
app.get("/forebay.js", (_request, response) => response.type("js").send(client));

app.use(async (request, response, next) => {
  // Browsers name the page that has sent a form, so another site cannot forge one.
  if (request.method === "POST" && request.get("origin") !== ORIGIN) return response.sendStatus(403);
  const policy = `default-src 'self'; connect-src 'self' ${FOREBAY_PUBLIC_URL}; frame-ancestors 'none'`;
  response.set("content-security-policy", policy);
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

// What a user can do. The tenant always comes from the session.

app.use(({ account }, response, next) => (account ? next() : response.redirect(303, "/")));

app.post("/connect", async (request, response) => {
  const { account } = request;
  try {
    await forebay.connections.submit(account.tenant, "gitea", { token: field(request, "token") });
  } catch (error) {
    if (!(error instanceof ApiError && error.reason)) throw error;
    return response.status(error.status).send(views.board(account, views.refusal(error.reason)));
  }
  response.redirect(303, "/");
});

app.get("/disconnect", ({ account }, response) => response.send(views.confirmDisconnect(account)));

app.post("/disconnect", async ({ account: { tenant } }, response) => {
  // A job would otherwise wait, and go on whenever its account is connected again.
  for await (const run of forebay.runs.list(tenant, { pack, flow: "close" })) {
    if (hasEnded(run)) continue;
    await forebay.runs.cancel(run.id).catch((error) => {
      if (error.code !== "already_ended") throw error;
    });
  }
  await forebay.connections.delete(tenant, "gitea");
  response.redirect(303, "/");
});

app.post("/close", async (request, response) => {
  const { account } = request;
  const { tenant } = account;
  const repository = field(request, "repository");
  // The name becomes part of a URL, and may come from a page that shows an earlier connection.
  const connection = (await forebay.connections.get(tenant, "gitea"))?.id;
  const sql = "SELECT FROM issue WHERE tenant = $1 AND connection = $2 AND repository = $3 LIMIT 1";
  const { rowCount } = await db.query(sql, [tenant, connection, repository]);
  if (rowCount === 0) return response.status(404).send(views.board(account, "That repository is not on your board."));
  await forebay.runs.start(tenant, { pack, flow: "close", connection, input: { repository } });
  response.redirect(303, "/");
});

app.post("/sign-out", async (request, response) => {
  await accounts.endSession(request);
  response.redirect(303, "/");
});

app.get("/delete", ({ account }, response) => response.send(views.confirmDelete(account)));

app.post("/delete", async ({ account }, response) => {
  // In this order, a failure leaves an account whose user can try again.
  await forebay.tenants.delete(account.tenant);
  await db.query("DELETE FROM account WHERE id = $1", [account.id]);
  response.redirect(303, "/");
});

// The page reads a run's feed from Forebay itself. With `tenant`, another user's run is not found.
app.post("/runs/:id/feed", async ({ account: { tenant }, params }, response) => {
  const { url } = await forebay.runs.createToken(params.id, { tenant });
  response.json({ url });
});

app.get("/parts", async ({ account: { id, tenant } }, response) => {
  const connection = await forebay.connections.get(tenant, "gitea");
  const filter = { pack, connection: connection?.id, limit: 20 };
  const latest = connection?.id ? await Array.fromAsync(forebay.runs.list(tenant, filter)) : [];
  const runs = latest.filter((run) => run.flow in views.TITLES).slice(0, 5);
  const unfinished = runs.filter((run) => !hasEnded(run)).map((run) => run.id);

  const select = async (sql, ...values) => (await db.query(sql, values)).rows;
  const notices = await select("SELECT * FROM notice WHERE account_id = $1 ORDER BY created_at DESC LIMIT 5", id);
  const own = (columns, rest) =>
    select(`SELECT ${columns} FROM issue WHERE tenant = $1 AND connection = $2 ${rest}`, tenant, connection?.id);
  const issues = await own("*", "ORDER BY id DESC LIMIT 10");
  const counts = "count(*)::int AS total, count(*) FILTER (WHERE state = 'open')::int AS open";
  const repositories = await own(`repository, ${counts}`, "GROUP BY 1 ORDER BY 1");
  response.json({ parts: views.parts({ connection, runs, notices, issues, repositories }), unfinished });
});

app.use((error, _request, response, _next) => {
  if (error instanceof VerificationError) return response.sendStatus(401);
  if (error instanceof ApiError && error.code === "not_found") return response.sendStatus(404);
  console.error(error);
  response.status(500).send(views.failure());
});

app.listen(PORT, "127.0.0.1");
