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

import { ENTER, eventually, startBrowser } from "../../../support/browser.mjs";

const EXAMPLE = join(import.meta.dirname, "../../../../../guest-examples/issue-board");
const YEAR = 365 * 86_400;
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
let tenant;
const shows = (selector, pattern) => browser.shows(selector, pattern);
try {
  await db.connect();
  browser = await startBrowser();
  const chapters = [connect, close, replaceToken, notifications, schedule, otherUsers, changeAccount, outage, leave];
  for (const chapter of chapters) {
    console.log(chapter.name);
    await chapter();
  }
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

async function connect() {
  const tokens = await (await admin("tokens")).json();
  assert.deepEqual(tokens.items.map(({ roles }) => roles), [["application"]]);

  await signUp("ada@example.com");
  [tenant] = await column("SELECT tenant FROM account");
  // The hourly tick could otherwise add a run at any time.
  await syncEvery(YEAR);
  await enterToken("a-wrong-token", "Connect");
  await shows("[role=alert]", /refused that token/);
  await enterToken(await createToken("no-user", ["write:issue"]), "Connect");
  await shows("[role=alert]", /refused that token.* read:user/);

  const pid = Number(readFileSync(join(printed.Logs, "gitea/pid"), "utf8"));
  process.kill(pid, "SIGSTOP");
  await enterToken(printed["Ada's token"], "Connect");
  await shows("[role=alert]", /Gitea is not answering.* Try again/);
  process.kill(pid, "SIGCONT");

  // This token passes the check, but cannot list issues.
  await enterToken(await createToken("no-issues", ["read:user"]), "Connect");
  await shows("#connection", /Connected as ada/);
  await shows("#runs", /^Importing issues \S+ UTC failed Replace your token/);
  await shows("#notices", /^Importing issues has failed/);

  // An uncommitted row stops the sync in the middle, however fast the machine is.
  await db.query("BEGIN");
  await db.query("INSERT INTO issue VALUES ($1, 'gitea.1', 20, '', 0, '', '')", [tenant]);
  await enterToken(await createToken("read-only", ["read:user", "read:issue"]), "Replace");
  await shows("#runs", /^Importing issues \S+ UTC in progress [12]0 of 40 /);
  await browser.screenshot("issue-board-sync");
  // Without its timer, the page learns of the end only from the run's feed.
  await browser.run(`const original = setTimeout;
    window.setTimeout = (callback, ms) => (ms === 10_000 ? (window.isIdle = true) : original(callback, ms));`);
  await eventually(async () => assert.ok(await browser.run("return window.isIdle")));
  await db.query("ROLLBACK");
  await shows("#runs", /^Importing issues \S+ UTC succeeded 40 synced/);
  await shows("#repositories", /^ada\/handbook 10 of 10 open.* 5 of 5 open.* 25 of 25 open Close all$/);
  const authors = (await gitea("GET", "repos/ada/handbook/issues")).map(({ user }) => user.login);
  assert.deepEqual(new Set(authors), new Set(["ada", "bob"]));
  await equalsGitea("ada");

  await closeAll("handbook");
  await shows("#runs", /^Closing issues \S+ UTC failed Replace your token/);
  await shows("#notices", /^Closing issues has failed/);
  await enterToken(printed["Ada's token"], "Replace");
  await shows("#runs", /^Importing issues \S+ UTC succeeded 40 synced/);
}

async function close() {
  // Since the sync, an issue has been deleted and one opened. #9 is blocked until the job closes #2, and #5 for good.
  await gitea("DELETE", "repos/ada/handbook/issues/3");
  await gitea("POST", "repos/ada/handbook/issues", { title: "The cover is missing" }, "bob");
  await gitea("POST", "repos/ada/handbook/issues/9/dependencies", { owner: "ada", repo: "handbook", index: 2 });
  await gitea("POST", "repos/ada/handbook/issues/5/dependencies", { owner: "ada", repo: "prototype", index: 1 });
  await closeAll("handbook");
  await shows("#runs", /^Closing issues \S+ UTC incomplete 9 closed in ada\/handbook. 1 blocked and still open: #5\./);
  await shows("#repositories", /handbook 1 of 10 open/);
  await equalsGitea("ada");
  await browser.screenshot("issue-board-blocked");

  await gitea("DELETE", "repos/ada/prototype");
  await closeAll("prototype");
  await shows("#runs", /^Closing issues \S+ UTC succeeded 0 closed in ada\/prototype/);
  await equalsGitea("ada");
}

async function replaceToken() {
  await gitea("DELETE", "users/ada/tokens/issue-board");
  await closeAll("website");
  await shows("#notices", /Gitea has rejected your token/);
  await shows("#connection", /no longer works/);
  await shows("#runs", /^Closing issues \S+ UTC waiting for a new token/);
  await browser.screenshot("issue-board-rejected");

  await enterToken(await createToken("second"), "Replace");
  await shows("#runs", /Closing issues \S+ UTC succeeded 25 closed in ada\/website/);
  await shows("#runs", /^Importing issues \S+ UTC succeeded 35 synced/);
  await shows("#repositories", /^ada\/handbook 1 of 10 open Close all ada\/website 0 of 25 open/);
}

async function notifications() {
  const notices = await column("SELECT id FROM notice ORDER BY created_at");
  const failed = { type: "forebay.run.failed", data: { tenant, flow: "close" } };
  assert.equal(await notify("forged", failed, randomBytes(24)), 401);
  assert.equal(await notify(notices[0], failed), 204);
  assert.equal(await notify("late", { type: "forebay.connection.rejected", data: { tenant, app: "gitea" } }), 204);
  assert.deepEqual(await column("SELECT id FROM notice ORDER BY created_at"), notices);
}

/** A scheduled sync causes no notification. */
async function schedule() {
  await gitea("POST", "repos/ada/website/issues", { title: "<img src=x> & co" });
  await syncEvery(3);
  await shows("#runs", /Syncing issues \S+ UTC succeeded 36 synced/);
  await shows("#issues", /^<img src=x> & co/);
  // This one has to delete most of the rows.
  await gitea("DELETE", "repos/ada/website");
  await shows("#repositories", /^ada\/handbook 1 of 10 open Close all$/);
  await syncEvery(YEAR);
  await equalsGitea("ada");
}

async function otherUsers() {
  const session = await browser.cookie("session");
  assert.ok(session.httpOnly);
  const cookie = `session=${session.value}`;
  const post = async (path, from, fields) => {
    const request = { method: "POST", headers: { cookie, origin: from }, body: new URLSearchParams(fields) };
    return (await fetch(origin + path, request)).status;
  };
  assert.equal(await post("/delete", "http://127.0.0.1:1"), 403);
  assert.equal(await post("/close", origin, { repository: "bob/game" }), 404);
  const [{ id: run }] = (await (await admin(`runs?tenant=${tenant}&flow=close`)).json()).items;
  assert.equal(await post(`/runs/${run}/feed`, origin), 200);
  // The page notices that another tab has signed out.
  await post("/sign-out", origin);
  await shows("main", /Sign up/);
  assert.equal((await fetch(`${origin}/parts`, { headers: { cookie }, redirect: "manual" })).status, 303);

  await signUp("eve@example.com");
  for (const id of ["runs", "notices", "repositories", "issues"]) await shows(`#${id}`, /^Nothing yet.$/);
  assert.equal(await browser.run(`return fetch("/runs/${run}/feed", { method: "POST" }).then((r) => r.status)`), 404);
  await enterToken(await createToken("third"), "Connect");
  await shows("[role=alert]", /connected to another board. Disconnect it there/);
  for (let attempt = 2; attempt <= 9; attempt++) {
    await browser.open(origin);
    await enterToken("a-wrong-token", "Connect");
    await shows("[role=alert]", attempt <= 8 ? /refused that token/ : /too many tokens. Try again in ten minutes/);
  }
  await browser.click("Sign out");

  await enterLogin("Ada@Example.com", "another password");
  await browser.click("Sign up");
  await shows("[role=alert]", /already has an account/);
  await enterLogin("ada@example.com", `a wrong password${ENTER}`);
  await shows("[role=alert]", /is wrong/);
  await enterLogin("Ada@example.com", `a good password${ENTER}`);
  await shows("#connection", /Connected as ada/);
}

async function changeAccount() {
  await browser.resize(390, 844);
  await enterToken(printed["Bob's token"], "Replace");
  await shows("[role=alert]", /another Gitea account.* disconnect first/);
  await shows("#connection", /Connected as ada/);
  await browser.fitsPhone("issue-board-phone");

  // A job that waits for a token must not outlive the disconnect.
  await gitea("DELETE", "users/ada/tokens/second");
  await closeAll("handbook");
  await shows("#connection", /no longer works/);
  await browser.tapTwice("Disconnect…");
  await shows("main", /This stops your jobs/);
  await confirm("Disconnect Gitea");
  await shows("#connection", /^Create a token .* Connect$/);
  for (const id of ["runs", "repositories", "issues"]) await shows(`#${id}`, /^Nothing yet.$/);
  assert.deepEqual(await column("SELECT id FROM issue"), []);
  const [job] = (await (await admin(`runs?tenant=${tenant}&flow=close`)).json()).items;
  assert.equal(job.status, "cancelled");

  // A sync whose statement is on its way during a disconnect leaves no row behind.
  await db.query("BEGIN");
  await db.query("LOCK issue IN SHARE MODE");
  await enterToken(printed["Bob's token"], "Connect");
  await eventually(async () => assert.notDeepEqual(await column("SELECT pid FROM pg_locks WHERE NOT granted"), []));
  await browser.click("Disconnect…");
  await confirm("Disconnect Gitea");
  await shows("#connection", /^Disconnecting|^Create a token .* Connect$/);
  await db.query("ROLLBACK");
  await shows("#connection", /^Create a token .* Connect$/);
  const imports = async () => (await (await admin(`runs?tenant=${tenant}&flow=import`)).json()).items;
  const isAtRest = ({ finished_at, waiting }) => finished_at || waiting?.reason === "connection_missing";
  await eventually(async () => assert.deepEqual((await imports()).filter((run) => !isAtRest(run)), []));
  assert.deepEqual(await column("SELECT id FROM issue"), []);

  await enterToken(printed["Bob's token"], "Connect");
  await shows("#connection", /Connected as bob/);
  await shows("#runs", /^Importing issues \S+ UTC succeeded 5 synced/);
  await shows("#repositories", /^bob\/game 5 of 5 open Close all$/);
  await equalsGitea("bob");
}

async function outage() {
  assert.equal(readLog("application"), "");
  const server = new pg.Client(new URL("/postgres", printed.Database).href);
  await server.connect();
  try {
    await server.query("ALTER DATABASE board ALLOW_CONNECTIONS false");
    await db.query(`SELECT pg_terminate_backend(pid) FROM pg_stat_activity
      WHERE datname = 'board' AND pid <> pg_backend_pid()`);
    await shows("body", /out of date/);
    await browser.fitsPhone("issue-board-outage");
    // The page must keep trying after several failures.
    await eventually(() => assert.ok(readLog("application").split("not currently accepting").length > 3));
    await db.query("UPDATE issue SET title = 'Changed meanwhile'");
    await server.query("ALTER DATABASE board ALLOW_CONNECTIONS true");
  } finally {
    await server.end();
  }
  await shows("#issues", /^Changed meanwhile/);
  await shows("body", /^(?!.*out of date)/);
}

async function leave() {
  const log = readLog("application");
  await browser.tapTwice("Delete account…");
  await shows("main", /This deletes your account/);
  // Nor is a tap on the button itself enough.
  await browser.click("Delete everything");
  await browser.fitsPhone("issue-board-delete");
  await browser.click("Cancel");
  await shows("#connection", /Connected as bob/);

  await browser.click("Delete account…");
  await confirm("Delete everything");
  await shows("main", /Sign up/);
  await browser.fitsPhone("issue-board-welcome");
  assert.deepEqual(await column("SELECT email FROM account"), ["eve@example.com"]);
  assert.deepEqual(await column("SELECT title FROM issue UNION SELECT text FROM notice"), []);
  await eventually(async () => assert.equal((await admin(`tenants/${tenant}`)).status, 404));
  assert.equal(await notify("after", { type: "forebay.run.stuck", data: { tenant, flow: "close" } }), 204);
  assert.equal(readLog("application"), log);
}

/** Checks that the table has exactly the issues in the repositories of `owner`, in the same states. */
async function equalsGitea(owner) {
  const expected = [];
  for (const { full_name } of await gitea("GET", `users/${owner}/repos`)) {
    const issues = await gitea("GET", `repos/${full_name}/issues?state=all&limit=50`);
    expected.push(...issues.map(({ number, state }) => `${full_name}#${number} ${state}`));
  }
  const rows = await column("SELECT repository || '#' || number || ' ' || state FROM issue");
  assert.deepEqual(rows.sort(), expected.sort());
}

async function enterLogin(email, password) {
  await shows("main", /Sign up/);
  await browser.fill("email", email);
  await browser.fill("password", password);
}

async function signUp(email) {
  await browser.open(origin);
  await enterLogin(email, "a good password");
  await browser.click("Sign up");
  await shows("#connection", /Create a token/);
}

async function enterToken(token, button) {
  await browser.fill("token", token);
  await browser.click(button);
}

async function confirm(button) {
  await browser.click("I am sure");
  await browser.click(button);
}

async function createToken(name, scopes = ["read:user", "write:issue"]) {
  return (await gitea("POST", "users/ada/tokens", { name, scopes })).sha1;
}

async function syncEvery(seconds) {
  const schedule = { name: "sync", every_seconds: seconds };
  const changed = await admin(`packs/issue-board/schedules/${tenant}`, "PATCH", schedule);
  assert.ok(changed.ok, await changed.text());
}

function closeAll(repository) {
  return browser.click("Close all", `//*[@id='repositories']//li[contains(., 'ada/${repository}')]`);
}

/** Only the test has the admin token, with which it checks what the application has done. */
function admin(path, method = "GET", body) {
  const headers = { authorization: `Bearer ${printed["Admin token"]}`, "content-type": "application/json" };
  return fetch(new URL(`/api/v1/${path}`, printed.Console), { method, headers, body: JSON.stringify(body) });
}

async function gitea(method, path, body, user = "ada") {
  const authorization = `Basic ${btoa(`${user}:${printed["Their password"]}`)}`;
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
