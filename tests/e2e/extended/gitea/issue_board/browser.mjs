// Headless Chromium, driven through WebDriver like `support/browser.rs`.
import { spawn } from "node:child_process";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

const WAIT_MS_MAX = 90_000;
/** The debugging pipe makes the browser exit with its driver. */
const ARGS = ["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--remote-debugging-pipe"];
/** Keeps Chromium's own services and the pages from reaching other machines. */
const ONLY_LOOPBACK = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.*";

/** Repeats `attempt` until it no longer throws, and returns its result. */
export async function eventually(attempt) {
  const deadline = Date.now() + WAIT_MS_MAX;
  for (;;) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
    await setTimeout(100);
  }
}

export async function startBrowser() {
  const driver = spawn("chromedriver", ["--port=0"], { stdio: ["ignore", "pipe", "ignore"] });
  process.on("exit", () => driver.kill());
  let base;
  for await (const line of createInterface(driver.stdout)) {
    const port = line.match(/successfully on port (\d+)/)?.[1];
    base = `http://127.0.0.1:${port}/session`;
    if (port) break;
  }

  async function call(method, path, body) {
    const response = await fetch(base + path, { method, body: JSON.stringify(body) });
    const { value } = await response.json();
    if (!response.ok) throw new Error(`${path} ${JSON.stringify(body)}: ${value.message}`);
    return value;
  }
  const options = { "goog:chromeOptions": { args: [...ARGS, ONLY_LOOPBACK, "--window-size=1200,1000"] } };
  base += `/${(await call("POST", "", { capabilities: { alwaysMatch: options } })).sessionId}`;
  const find = async (xpath) => Object.values(await call("POST", "/element", { using: "xpath", value: xpath }))[0];

  return {
    open: (url) => call("POST", "/url", { url }),
    run: (script) => call("POST", "/execute/sync", { script, args: [] }),
    cookie: (name) => call("GET", `/cookie/${name}`),
    /** Clicks a button, within the element at the XPath `within`. */
    click: (label, within = "") =>
      eventually(async () => call("POST", `/element/${await find(`${within}//button[.='${label}']`)}/click`, {})),
    fill: (name, text) =>
      eventually(async () => call("POST", `/element/${await find(`//input[@name='${name}']`)}/value`, { text })),
    async screenshot(name) {
      const directory = process.env.BROWSER_SCREENSHOTS;
      if (directory) writeFileSync(join(directory, `${name}.png`), await call("GET", "/screenshot"), "base64");
    },
    close: () => call("DELETE", "").finally(() => driver.kill()),
  };
}
