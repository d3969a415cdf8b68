// The recipe `guest-examples/support-inbox` in a browser, on two hosts that share a PostgreSQL database.
//
// With `forebay` on the PATH, and after `.ci/setup example browser`, run this file with `node`.
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdirSync, readFileSync, readdirSync, readlinkSync, symlinkSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { pipeline } from "node:stream";

import { startPostgres } from "../../../../guest-examples/issue-board/local/postgres.js";
import { directory, findPorts, run, stop } from "../../../../guest-examples/issue-board/local/services.js";
import * as deployment from "../../../../guest-examples/support-inbox/local/deployment.js";
import { KEYS, startStandIns } from "../../../../guest-examples/support-inbox/local/stand-ins.js";
import { eventually, startBrowser } from "../../support/browser.mjs";

const ROOT = join(import.meta.dirname, "../../../..");
/** Its offset is not a whole hour, so a digest in another zone is not due even at the same minute. */
const ZONE = "Asia/Kathmandu";
const MARKUP = "<img src=x onerror=alert(1)> <!channel>";
const { url } = deployment;

const [app, standIns, intake, admin, postgres, ...free] = await findPorts(9);
const ports = { app, standIns, intake, admin };
const hosts = ["a", "b"].map((name) => ({ name, intake: free.pop(), admin: free.pop() }));
/** The host to which new connections go. */
let [front] = hosts;
const posts = [];
/** The model stops after this many words of each answer. */
let wordsAllowed = 0;
let providers;
let browser;
const shows = (selector, pattern) => browser.shows(selector, pattern);

let failure;
try {
  await start();
  for (const chapter of [connectAccounts, burst, newerMail, secondMailbox, approve, killAndDigest]) {
    console.log(chapter.name);
    await chapter();
  }
  assert.equal(readLog("application"), "");
} catch (error) {
  failure = error;
  await browser?.screenshot("support-inbox-failure");
  for (const name of readdirSync(directory).filter((name) => name.endsWith(".log"))) {
    console.error(name, readLog(name.slice(0, -4)).slice(-4000));
  }
  const headers = { authorization: `Bearer ${deployment.adminToken}` };
  console.error(await fetch(`${url(admin)}/api/v1/runs`, { headers }).then((runs) => runs.text(), String));
}
await browser?.close();
await stop(failure);

async function start() {
  const lines = ["pack.toml", "src/pack.ts"].map((file) => join(ROOT, "guest-examples/support-inbox/pack", file));
  assert.ok(lines.flatMap((file) => readFileSync(file, "utf8").trimEnd().split("\n")).length < 120);
  await run("npm", ["run", "prestart"], { cwd: join(ROOT, "guest-examples/support-inbox") });
  providers = await startStandIns(standIns, {
    beforeWord: (answer) => eventually(() => assert.ok(answer.isAborted || answer.words < wordsAllowed)),
    onPost: ({ text }) => posts.push(text),
  });
  for (const listener of ["intake", "admin"]) {
    const forward = (socket) => pipeline(socket, connect(front[listener], "127.0.0.1"), socket, () => {});
    await once(createServer(forward).listen(ports[listener], "127.0.0.1"), "listening");
  }
  const env = { FOREBAY_DATABASE_URL: await startPostgres(postgres, "password") };
  // A debug build takes long to compile a pack.
  const cache = join(process.env.FOREBAY_GUEST_TARGET_DIR ?? directory, "compiled");
  for (const host of hosts) {
    for (const path of [cache, join(directory, host.name)]) mkdirSync(path, { recursive: true, mode: 0o700 });
    symlinkSync(cache, join(directory, host.name, "cache"));
    host.process = await deployment.startHost(host.name, ports, { ...host, env });
  }
  await deployment.startApplication(ports, providers.webhookSecret);
  browser = await startBrowser();
  await browser.setTimeZone(ZONE);
  await browser.open(url(app));
}

async function connectAccounts() {
  await shows("#accounts", /^None yet/);
  await browser.fill("key", "a-wrong-key");
  await browser.click("Connect");
  await shows("#error", /./);
  for (const [account, label] of [["support", "support@"], ["billing", "billing@"], ["slack", "Acme"]]) {
    await browser.run(`document.querySelector("select").value = "${account}"`);
    await browser.fill("key", KEYS[account]);
    await browser.click("Connect");
    await shows("#accounts", new RegExp(`${label}\\S*: ready`));
  }
}

async function burst() {
  wordsAllowed = 4;
  // The messages arrive at both hosts.
  const texts = ["Where is it?", "Hello?", "Anyone?"];
  await Promise.all(texts.map((text, index) => receive(hosts[index % 2], "support", "Order 7", text)));
  await shows("#threads", /^Order 7 support@acme.example, 3 new of 3 Summary 1: the customer In progress…$/);
  wordsAllowed = 7;
  await shows(".summary", /^Summary 1: the customer writes “Where is$/);
  await browser.screenshot("support-inbox-streaming");
  assert.equal(providers.answers.length, 1);
}

/** Newer mail replaces a summary both while it is written and while it waits for an approval. */
async function newerMail() {
  await receive(front, "support", "Order 7", "It has come.");
  await eventually(() => assert.ok(providers.answers[0].isAborted));
  wordsAllowed = Infinity;
  await shows("#threads", /^Order 7 \S+ 1 new of 4 Summary 2: [^:]* It has come.” Waiting for approval Approve$/);
  const [replaced] = await listSummaries();

  await receive(front, "support", "Order 7", MARKUP);
  await shows("#threads", /^Order 7 \S+ 1 new of 5 Summary 3: [^:]* <img src=x [^:]* Waiting for approval Approve$/);
  assert.equal(await browser.run("return document.images.length"), 0);
  // An approval from a stale page does not reach the newer summary.
  const headers = { origin: url(app), "content-type": "application/json" };
  const request = { method: "POST", headers, body: JSON.stringify(replaced) };
  assert.equal((await fetch(`${url(app)}/summaries/${replaced.id}/approval`, request)).status, 409);
  assert.deepEqual(posts, []);
}

/** Its thread has the same ID as that of the first, and neither replaces the other. */
async function secondMailbox() {
  await receive(front, "billing", "Invoice 9", "I have paid twice.");
  await shows("article", /^Invoice 9 billing@\S+ 1 new of 1 Summary 4: .*“I have paid twice.” Waiting for approval/);
  await shows("article:last-child", /Summary 3: .* Waiting for approval Approve$/);
  await browser.screenshot("support-inbox-approval");
}

async function approve() {
  await eventually(async () => assert.equal(await browser.run(`return document.querySelector(":disabled")`), null));
  for (const subject of ["Order 7", "Invoice 9"]) await browser.click("Approve", `//article[h2='${subject}']`);
  await shows("#threads", /^Invoice 9 .* Posted to Slack Order 7 .* Posted to Slack$/);
  assert.deepEqual(posts.splice(0).sort(), [
    "Invoice 9: Summary 4: the customer writes “I have paid twice.”",
    "Order 7: Summary 3: the customer writes “Where is it? Hello? Anyone? It has come. " +
      "&lt;img src=x onerror=alert(1)&gt; &lt;!channel&gt;”",
  ]);
}

/** The kill happens while the story waits for the minute of the digest. */
async function killAndDigest() {
  const format = { timeZone: ZONE, timeStyle: "short" };
  const time = new Date(Date.now() + 70_000).toLocaleTimeString("en-GB", format);
  await browser.run(`document.querySelector("[name=time]").value = "${time}"`);
  await browser.click("Save");
  await shows("#digest", new RegExp(`^The next is on .* ${time}\\.$`));

  wordsAllowed = 5;
  await receive(front, "billing", "Invoice 9", "Please refund one.");
  await eventually(() => assert.equal(providers.answers[4]?.words, 5));
  const victim = hosts.find((host) => hasSocket(host.process.pid, providers.answers[4].port));
  front = hosts.find((host) => host !== victim);
  await shows(".summary", /^Summary 5: the customer writes$/);
  // This reader stays connected to the other host.
  const reader = followAt(front, (await listSummaries())[0].id);
  await eventually(() => assert.match(reader.text, /writes/));

  victim.process.kill("SIGKILL");
  await browser.reload();
  // The open page drops the first attempt's words when the second begins.
  await shows(".summary", /^Summary 6: the customer writes$/);
  wordsAllowed = Infinity;
  const answer = "Summary 6: the customer writes “I have paid twice\\. Please refund one\\.”";
  const page = new RegExp(`^Invoice 9 \\S+ 1 new of 2 ${answer} Waiting for approval Approve Order 7 `);
  await shows("#threads", page);
  await browser.reload();
  await shows("#threads", page);
  assert.equal(providers.answers.length, 6);
  await eventually(() => assert.equal(reader.state, "complete"));
  assert.match(reader.text, new RegExp(`^${answer}$`));
  await browser.resize(390, 844);
  await browser.fitsPhone("support-inbox-phone");

  await eventually(() => assert.notDeepEqual(posts, []));
  assert.deepEqual(posts.map((text) => text.split("\n").sort()), [
    ["Since the last digest:", "• Invoice 9 (billing@acme.example)", "• Order 7 (support@acme.example)"],
  ]);
}

function receive(host, mailbox, subject, text) {
  return providers.receive(`${url(host.intake)}/in/mail`, { mailbox, thread: "1", subject, text });
}

async function listSummaries() {
  return (await fetch(`${url(app)}/summaries`)).json();
}

/** Reads a run's answer in Node.js, and returns an object that always has its latest state. */
function followAt(host, id) {
  const latest = { text: "" };
  async function read() {
    const { Forebay } = await import(join(ROOT, "sdk/typescript/dist/client/index.js"));
    const { runs } = new Forebay({ url: url(host.admin), token: deployment.adminToken });
    for await (const { type, state, messages } of runs.follow(id, { stream: "answer" })) {
      if (type !== "response") continue;
      Object.assign(latest, { state, text: messages.map(({ choices }) => choices[0].delta.content).join("") });
      if (state === "complete") return;
    }
  }
  read().catch((error) => (latest.text = String(error)));
  return latest;
}

/** Returns whether a process has the TCP socket with this local port. */
function hasSocket(pid, port) {
  const rows = readFileSync(`/proc/${pid}/net/tcp`, "utf8").split("\n").map((row) => row.trim().split(/\s+/));
  const own = rows.filter(([, local = ""]) => parseInt(local.split(":")[1], 16) === port);
  return readdirSync(`/proc/${pid}/fd`).some((descriptor) => {
    try {
      return own.some((row) => readlinkSync(`/proc/${pid}/fd/${descriptor}`) === `socket:[${row[9]}]`);
    } catch {
      // It has been closed meanwhile.
      return false;
    }
  });
}

function readLog(name) {
  return readFileSync(join(directory, `${name}.log`), "utf8");
}
