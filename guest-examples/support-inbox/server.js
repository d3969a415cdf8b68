// The web application. It stores nothing, and no answer passes through it: the page reads those from Forebay.
import { readFileSync } from "node:fs";

import express from "express";
import { ApiError, Forebay } from "forebay-sdk/client";

const { FOREBAY_PUBLIC_URL, ORIGIN, PORT } = process.env;
const pack = "support-inbox";
// A real application takes this from the user's session, as ../issue-board does.
const tenant = "acme";

/** The accounts that a customer can connect. Connections to one app differ in their names. */
const ACCOUNTS = new Map([
  ["support", { app: "mail", connection: "support" }],
  ["billing", { app: "mail", connection: "billing" }],
  ["slack", { app: "slack" }],
]);

const forebay = new Forebay({ url: process.env.FOREBAY_ADMIN_URL, token: process.env.APPLICATION_TOKEN });
await forebay.tenants.create(tenant);

const app = express();

app.use((request, response, next) => {
  if (request.method === "POST" && request.get("origin") !== ORIGIN) return response.sendStatus(403);
  const policy = `default-src 'self'; connect-src 'self' ${FOREBAY_PUBLIC_URL}; frame-ancestors 'none'`;
  response.set("content-security-policy", policy);
  next();
});
app.use(express.static(`${import.meta.dirname}/public`), express.json());

const client = readFileSync(new URL(import.meta.resolve("forebay-sdk/client")));
app.get("/forebay.js", (_request, response) => response.type("js").send(client));

app.get("/settings", async (_request, response) => {
  const connections = await Array.fromAsync(forebay.connections.list(tenant));
  const [digest] = await forebay.schedules.list(tenant, pack);
  const accounts = connections.map(({ label, status }) => ({ label, status }));
  response.json({ accounts, nextDigest: digest?.next_at });
});

app.post("/connect", async ({ body }, response) => {
  if (!ACCOUNTS.has(body.account)) return response.status(422).json({ error: "There is no such account." });
  const { app, connection } = ACCOUNTS.get(body.account);
  await forebay.connections.submit(tenant, app, { key: body.key }, { connection });
  response.json({});
});

app.post("/digest", async ({ body }, response) => {
  const [hour, minute] = String(body.time).split(":").map(Number);
  const cron = `${minute} ${hour} * * *`;
  await forebay.schedules.update(tenant, pack, { name: "digest", cron, time_zone: body.zone });
  response.json({});
});

// The newest summary of each thread. Two mailboxes can have threads with the same ID.
app.get("/summaries", async (_request, response) => {
  const runs = await Array.fromAsync(forebay.runs.list(tenant, { pack, tag: "summary", limit: 50 }));
  const threads = Map.groupBy(runs, (run) => `${run.connection} ${run.source_key}`);
  const newest = Array.from(threads.values(), ([run]) => run);
  response.json(newest.map((run) => ({ id: run.id, thread: run.source_key, state: describe(run) })));
});

function describe({ status, result, waiting }) {
  if (status === "succeeded") return result.approved ? "Posted to Slack" : "Not approved in time";
  if (status === "cancelling" || status === "cancelled") return "Replaced by newer mail";
  if (status === "failed") return "Failed";
  if (waiting?.reason === "signal") return "Waiting for approval";
  return waiting?.reason.startsWith("connection_") ? `Connect your ${waiting.target} account` : "In progress…";
}

app.post("/summaries/:id/feed", async ({ params }, response) => {
  const { url } = await forebay.runs.createToken(params.id, { tenant });
  response.json({ url });
});

// With `run`, an approval never reaches a newer summary, which nobody has read.
app.post("/summaries/:id/approval", async ({ params, body }, response) => {
  await forebay.runs.signal(tenant, { pack, name: "approval", key: body.thread, run: params.id });
  response.json({});
});

app.use((error, _request, response, _next) => {
  const isRefusal = error instanceof ApiError && [404, 409, 422].includes(error.status);
  if (isRefusal) return response.status(error.status).json({ error: error.message });
  console.error(error);
  response.status(500).json({ error: "Something has gone wrong on our side. Try again in a minute." });
});

app.listen(PORT, "127.0.0.1");
