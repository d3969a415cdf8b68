// Runs in a page of the console. A test that opens many dialogs saves WebDriver's round trips with it.

const WAIT_MS_MAX = 20_000;

/** Resolves to the first element that matches `selector`, once there is one. */
async function find(selector) {
  for (const deadline = Date.now() + WAIT_MS_MAX; Date.now() < deadline; ) {
    const element = document.querySelector(selector);
    if (element) return element;
    await new Promise((resolve) => setTimeout(resolve, 10));
  }
  throw new Error(`${location.hash} has no ${selector}: ${document.body.innerText}`);
}

const dialogButtons = () => [...document.querySelectorAll("main button")].filter((b) => b.textContent.endsWith("…"));

/** Names a button by its row, if it is in one, and its label. */
const nameOf = (button) => [button.closest("tr")?.dataset.key, button.textContent].filter(Boolean).join(" ");

/** Renders `view` with the host's present state, and selects all of its rows. Returns the names of its buttons. */
window.visit = async (view) => {
  document.querySelector(".selection button:last-child")?.click();
  history.replaceState(null, "", `#${view}`);
  dispatchEvent(new Event("hashchange"));
  await find("main:not([aria-busy]) h1");
  document.querySelector("th.select input")?.click();
  return dialogButtons().map(nameOf);
};

/** Presses the button called `name`, lets `fill` edit its form, and submits that. Returns the outcome. */
window.press = async (name, fill = () => {}) => {
  dialogButtons()
    .find((button) => nameOf(button) === name)
    .click();
  const dialog = await find("dialog[open]");
  const form = dialog.querySelector("form");
  if (form) {
    await find("dialog[open] [type=submit]:enabled");
    fill(form);
    form.dispatchEvent(new Event("change"));
    form.requestSubmit();
  }
  const outcome = form ? (await find("dialog[open] .outcome .notice")).innerText : "";
  dialog.close();
  await new Promise((resolve) => dialog.addEventListener("close", resolve));
  return outcome;
};

/**
 * Fills in and submits every dialog of `view`, other than those in `skipped`. Returns the names of their buttons, and
 * the responses in which the host has refused the token.
 */
window.pressAll = async (view, skipped) => {
  const [pressed, refusals, original] = [[], [], fetch];
  window.fetch = async (url, request) => {
    const response = await original(url, request);
    const text = request.method === "GET" ? "" : await response.clone().text();
    if (text.includes('"code":"forbidden"')) refusals.push(`${pressed.at(-1)}: ${text}`);
    return response;
  };
  const fill = (form) => {
    form.noValidate = true;
    for (const input of form.querySelectorAll("input:read-write")) input.value = input.type === "number" ? 172800 : "x";
  };
  for (;;) {
    // The buttons that remove others, such as the one that deletes a tenant, are at the top.
    const name = (await visit(view)).findLast((name) => ![...pressed, ...skipped].includes(name));
    if (!name) break;
    pressed.push(name);
    await press(name, fill);
  }
  window.fetch = original;
  return { pressed, refusals };
};
