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
