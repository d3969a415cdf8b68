// Headless Chromium, driven through WebDriver like `browser.rs`, for the stories of the example applications.
import assert from "node:assert/strict";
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
/** The key of WebDriver's references to elements. */
const ELEMENT = "element-6066-11e4-a52e-4f735466cecf";

/** The Enter key, in the text of `fill`. */
export const ENTER = "\uE007";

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
  const find = async (xpath) => (await call("POST", "/element", { using: "xpath", value: xpath }))[ELEMENT];
  const findControl = (label, within = "") =>
    find(`${within}//*[self::button or self::a or self::label][normalize-space()='${label}']`);
  const cdp = (cmd, params) => call("POST", "/goog/cdp/execute", { cmd, params });

  const browser = {
    open: (url) => call("POST", "/url", { url }),
    reload: () => call("POST", "/refresh", {}),
    run: (script) => call("POST", "/execute/sync", { script, args: [] }),
    cookie: (name) => call("GET", `/cookie/${name}`),
    /** Clicks a button, a link or a label, within the element at the XPath `within`. */
    click: (label, within = "") =>
      eventually(async () => call("POST", `/element/${await findControl(label, within)}/click`, {})),
    /** Taps twice at the place of a button, whatever is there the second time. */
    async tapTwice(label) {
      const element = await eventually(() => findControl(label));
      const script = "arguments[0].scrollIntoView({ block: 'nearest' }); return arguments[0].getBoundingClientRect()";
      const box = await call("POST", "/execute/sync", { script, args: [{ [ELEMENT]: element }] });
      const move = { type: "pointerMove", x: Math.round(box.x + box.width / 2), y: Math.round(box.y + box.height / 2) };
      const tap = [move, { type: "pointerDown", button: 0 }, { type: "pointerUp", button: 0 }];
      const actions = [...tap, { type: "pause", duration: 500 }, ...tap, { type: "pause", duration: 500 }];
      await call("POST", "/actions", { actions: [{ type: "pointer", id: "pointer", actions }] });
    },
    fill: (name, text) =>
      eventually(async () => call("POST", `/element/${await find(`//input[@name='${name}']`)}/value`, { text })),
    /** Sets the size of the page. A window cannot be as narrow as a phone. */
    resize: (width, height) =>
      cdp("Emulation.setDeviceMetricsOverride", { width, height, deviceScaleFactor: 1, mobile: false }),
    setTimeZone: (timezoneId) => cdp("Emulation.setTimezoneOverride", { timezoneId }),
    /** Waits until the text of an element matches, without reloading the page. */
    shows: (selector, pattern) =>
      eventually(async () => {
        const text = await browser.run(`return document.querySelector("${selector}").innerText`);
        assert.match(text.replace(/\s+/g, " ").trim(), pattern);
      }),
    async fitsPhone(screenshot) {
      await browser.screenshot(screenshot);
      const script = "const { scrollWidth, clientWidth } = document.documentElement; return scrollWidth - clientWidth";
      assert.deepEqual([await browser.run("return innerWidth"), await browser.run(script)], [390, 0]);
    },
    async screenshot(name) {
      const directory = process.env.BROWSER_SCREENSHOTS;
      if (directory) writeFileSync(join(directory, `${name}.png`), await call("GET", "/screenshot"), "base64");
    },
    close: () => call("DELETE", "").finally(() => driver.kill()),
  };
  return browser;
}
