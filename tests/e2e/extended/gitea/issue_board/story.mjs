// A user's whole story in the example application, which runs with a real Forebay, PostgreSQL and Gitea.
//
// With `forebay` and `gitea` on the PATH, and after `.ci/setup example browser`, run this file with `node`.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { createHmac, randomBytes } from "node:crypto";
import { once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { createInterface } from "node:readline";

import { eventually, startBrowser } from "./browser.mjs";

const EXAMPLE = join(import.meta.dirname, "../../../../../guest-examples/issue-board");
const pg = createRequire(join(EXAMPLE, "server.js"))("pg");

const signingKey = randomBytes(24);
const env = { ...process.env, NOTIFICATION_SECRET: `whsec_${signingKey.toString("base64")}` };
const command = spawn("npm", ["start"], { cwd: EXAMPLE, env, detached: true, stdio: ["ignore", "pipe", "inherit"] });
const exited = once(command, "close");
const printed = {};
for await (const line of createInterface(command.stdout)) {
  const [, name, value] = line.match(/^(.+?): +(\S+)$/) ?? [];
  printed[name] = value;
  if (line.startsWith("Ctrl-C")) break;
}
command.stdout.resume();
const origin = printed.Application;
assert.ok(origin, "`npm start` has failed");

const db = new pg.Client(printed.Database);
const column = async (sql) => (await db.query({ text: sql, rowMode: "array" })).rows.flat();
const readLog = (name) => readFileSync(join(printed.Logs, `${name}.log`), "utf8");
let browser;
try {
  await db.connect();
  browser = await startBrowser();
  await story();
} catch (error) {
  await browser?.screenshot("issue-board-failure");
  console.error(readLog("application"), readLog("forebay").slice(-6000));
  throw error;
} finally {
  await Promise.allSettled([browser?.close(), db.end()]);
  // A terminal sends Ctrl-C to the whole process group.
  process.kill(-command.pid, "SIGINT");
  await exited;
}
for (const url of [origin, printed.Gitea, printed.Console]) await assert.rejects(fetch(url), url);
await assert.rejects(new pg.Client(printed.Database).connect(), { code: "ECONNREFUSED" });
assert.ok(!existsSync(printed.Logs));
console.log("Ctrl-C has stopped everything");

async function story() {
  const tokens = await (await admin("tokens")).json();
  assert.deepEqual(tokens.items.map(({ roles }) => roles), [["application"]]);

  console.log("sign up, and connect");
  await signUp("ada@example.com");
  const [tenant] = await column("SELECT tenant FROM account");
  // The story counts the syncs, and the hourly tick could add one at any time. An operator's pause would also stop
  // those that the application starts.
  const yearly = { name: "sync", every_seconds: 365 * 86_400 };
  const changed = await admin(`packs/issue-board/schedules/${tenant}`, "PATCH", yearly);
  assert.ok(changed.ok, await changed.text());
  await browser.fill("token", "a-wrong-token");
  await browser.click("Connect");
  await shows("[role=alert]", /refused that token/);
  // An uncommitted row stops the sync in the middle, however fast the machine is.
  await db.query("BEGIN");
  await db.query("INSERT INTO issue VALUES ($1, 20, '', 0, '', '')", [tenant]);
  await browser.fill("token", printed["Token to paste"]);
  await browser.click("Connect");
  await shows("#connection", /Connected as ada/);

  console.log("watch the sync");
  await shows("#runs", /^Syncing issues .* in progress [12]0 of 40$/);
  await browser.screenshot("issue-board-sync");
  await db.query("ROLLBACK");
  await shows("#runs", /^Syncing issues .* 40 issues succeeded$/);
  await shows("#repositories", /handbook 10 of 10 open.* 5 of 5 open.* 25 of 25 open/);

  console.log("start a job");
  await closeAll("handbook");
  await shows("#runs", /^Closing issues \S+ UTC 10 issues succeeded/);
  await shows("#repositories", /handbook 0 of 10 open/);
  const [closed] = (await (await admin(`runs?tenant=${tenant}&flow=close`)).json()).items;
  assert.deepEqual(closed.progress, { records: 10, total: 10 });
  assert.deepEqual(await gitea("GET", "repos/ada/handbook/issues?state=open"), []);

  console.log("be told of a failure");
  await gitea("DELETE", "repos/ada/prototype");
  await closeAll("prototype");
  await shows("#runs", /^Closing issues \S+ UTC failed Check that the repository/);
  await shows("#notices", /^Closing issues has failed/);

  console.log("be told of a revoked key");
  await gitea("DELETE", "users/ada/tokens/issue-board");
  await closeAll("website");
  await shows("#notices", /Gitea has rejected your token/);
  await shows("#connection", /no longer works/);
  await shows("#runs", /^Closing issues \S+ UTC waiting for you to reconnect/);
  await browser.screenshot("issue-board-rejected");

  console.log("reconnect");
  const { sha1 } = await gitea("POST", "users/ada/tokens", { name: "second", scopes: ["read:user", "write:issue"] });
  await browser.fill("token", sha1);
  await browser.click("Reconnect");
  await shows("#runs", /Closing issues \S+ UTC 25 issues succeeded/);
  await shows("#runs", /^Syncing issues \S+ UTC 35 issues succeeded/);
  await shows("#repositories", /^ada\/handbook 0 of 10 open Close all ada\/website 0 of 25 open/);
  await gitea("POST", "repos/ada/website/issues", { title: "<img src=x> & co" });

  console.log("forged, repeated and late notifications");
  const notices = await column("SELECT id FROM notice ORDER BY created_at");
  const failed = { type: "forebay.run.failed", data: { tenant, flow: "close" } };
  assert.equal(await notify("forged", failed, randomBytes(24)), 401);
  assert.equal(await notify(notices[0], failed), 204);
  assert.equal(await notify("late", { type: "forebay.connection.rejected", data: { tenant, app: "gitea" } }), 204);
  assert.deepEqual(await column("SELECT id FROM notice ORDER BY created_at"), notices);
  const ready = { type: "forebay.connection.ready", data: { tenant, app: "gitea" } };
  assert.deepEqual([await notify("twice", ready), await notify("twice", ready)], [204, 204]);
  await shows("#runs", /^Syncing issues \S+ UTC 36 issues succeeded/);
  assert.equal((await (await admin(`runs?tenant=${tenant}&flow=sync`)).json()).items.length, 3);
  await shows("#issues", /^<img src=x> & co/);
  await browser.screenshot("issue-board-reconnected");

  console.log("another site, and another user");
  const session = await browser.cookie("session");
  assert.ok(session.httpOnly);
  const headers = { cookie: `session=${session.value}`, origin: "http://127.0.0.1:1" };
  assert.equal((await fetch(`${origin}/delete`, { method: "POST", headers })).status, 403);
  await browser.click("Sign out");
  await shows("main", /Sign up/);
  assert.equal((await fetch(`${origin}/events`, { headers, redirect: "manual" })).status, 303);
  await signUp("bob@example.com");
  for (const id of ["runs", "notices", "repositories", "issues"]) await shows(`#${id}`, /^Nothing yet.$/);
  await browser.click("Sign out");

  console.log("delete the account");
  await submit("ada@example.com", "a wrong password", "Sign in");
  await shows("[role=alert]", /wrong/);
  await submit("ada@example.com", "a good password", "Sign in");
  await shows("#connection", /Connected as ada/);
  await browser.click("Delete account…");
  await browser.click("Delete everything");
  await shows("main", /Sign up/);
  assert.deepEqual(await column("SELECT email FROM account"), ["bob@example.com"]);
  assert.deepEqual(await column("SELECT title FROM issue UNION SELECT text FROM notice"), []);
  await eventually(async () => assert.equal((await admin(`tenants/${tenant}`)).status, 404));
  assert.equal(await notify("after", ready), 204);
  assert.equal(readLog("application"), "");
}

/** Waits until the text of an element matches, without reloading the page. */
function shows(selector, pattern) {
  return eventually(async () => {
    const text = await browser.run(`return document.querySelector("${selector}").innerText`);
    assert.match(text.replace(/\s+/g, " ").trim(), pattern);
  });
}

async function submit(email, password, button) {
  await shows("main", /Sign up/);
  await browser.fill("email", email);
  await browser.fill("password", password);
  await browser.click(button);
}

async function signUp(email) {
  await browser.open(origin);
  await submit(email, "a good password", "Sign up");
  await shows("#connection", /Create a token/);
}

function closeAll(repository) {
  return browser.click("Close all", `//*[@id='repositories']//li[contains(., 'ada/${repository}')]`);
}

/** Only the test has the admin token, with which it checks what the application has done. */
function admin(path, method = "GET", body) {
  const headers = { authorization: `Bearer ${printed["Admin token"]}`, "content-type": "application/json" };
  return fetch(new URL(`/api/v1/${path}`, printed.Console), { method, headers, body: JSON.stringify(body) });
}

async function gitea(method, path, body) {
  const authorization = `Basic ${btoa(`ada:${printed["Ada's password"]}`)}`;
  const headers = { authorization, "content-type": "application/json" };
  const response = await fetch(`${printed.Gitea}/api/v1/${path}`, { method, headers, body: JSON.stringify(body) });
  assert.ok(response.ok, `${path}: ${response.status}`);
  return response.status === 204 ? undefined : response.json();
}

/** Sends a notification as Forebay would, and returns the status. */
async function notify(id, notification, key = signingKey) {
  const body = JSON.stringify({ ...notification, timestamp: new Date() });
  const seconds = Math.floor(Date.now() / 1000);
  const signature = createHmac("sha256", key).update(`${id}.${seconds}.${body}`).digest("base64");
  const headers = { "webhook-id": id, "webhook-timestamp": seconds, "webhook-signature": `v1,${signature}` };
  return (await fetch(`${origin}/notifications`, { method: "POST", headers, body })).status;
}
