// Keeps the board's parts current. Each unfinished run's feed, which comes straight from Forebay, says when to update.
import { followRun } from "/forebay.js";

/** No feed announces a scheduled run or a notice, so the page looks for those now and then. */
const IDLE_MS = 10_000;
/** After a failure, and while an account is being connected or disconnected. */
const BUSY_MS = 2_000;
/** One update covers all changes within this time. */
const PAUSE_MS = 500;

const shown = {};
const followed = new Set();
let change;

async function ask(method, path) {
  const response = await fetch(path, { method, signal: AbortSignal.timeout(10_000) });
  // The session has ended.
  if (response.redirected) location.assign("/");
  if (!response.ok) throw new Error(response.statusText);
  return response.json();
}

async function update() {
  const { parts, unfinished } = await ask("GET", "/parts");
  // A part that has not changed keeps what the user has typed.
  for (const [id, html] of Object.entries(parts)) {
    if (shown[id] !== html) document.getElementById(id).innerHTML = shown[id] = html;
  }
  for (const id of new Set(unfinished).difference(followed)) {
    followed.add(id);
    follow(id).catch(console.error).finally(() => followed.delete(id));
  }
}

async function follow(id) {
  const getUrl = async () => (await ask("POST", `/runs/${id}/feed`)).url;
  for await (const event of followRun(getUrl)) {
    if (event.type === "run") change.resolve();
  }
}

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

for (;;) {
  change = Promise.withResolvers();
  const isCurrent = await update().then(() => true, () => false);
  document.getElementById("stale").hidden = isCurrent;
  const isIdle = isCurrent && !document.querySelector("[aria-busy]");
  await Promise.all([sleep(PAUSE_MS), Promise.race([change.promise, sleep(isIdle ? IDLE_MS : BUSY_MS)])]);
  // A tab gets no frames while it is hidden.
  await new Promise(requestAnimationFrame);
}
