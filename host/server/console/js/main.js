// Entry point: renders the view for the current URL and refreshes it periodically.

import { finishAuthorization } from "./actions/credentials.js";
import { get, readiness } from "./api.js";
import { button, emptyState, heading } from "./components.js";
import { onActionComplete } from "./dialog.js";
import { h, morph } from "./dom.js";
import { Layout, brand } from "./layout.js";
import { clearSelection, hasSelection } from "./lists.js";
import { canOpen } from "./navigation.js";
import { Refresher } from "./refresh.js";
import { currentRoute } from "./router.js";
import { applyTheme, mustSignIn, setCaller, storeToken } from "./session.js";

applyTheme();
if (mustSignIn()) showSignIn();
else get("/api/v1/whoami").then(start, showStartError);

function showStartError(error) {
  if (error.status === 401) return showSignIn(error.message);
  const retry = button("Retry", "primary", () => location.reload());
  document.body.replaceChildren(h("main", { class: "sign-in panel" }, brand(), h("p", null, error.message), retry));
}

function start(caller) {
  setCaller(caller);
  const layout = new Layout({
    onRefresh: () => refresher.now(),
    onPause: () => (refresher.isPaused = !refresher.isPaused),
  });
  finishAuthorization();
  let renderedHash = null;
  const refresher = new Refresher(
    async (signal) => {
      const route = currentRoute();
      const hash = location.hash;
      const readinessRequest = readiness(signal);
      const [view, ready] = await Promise.all([render(route, signal, readinessRequest), readinessRequest]);
      mount(layout, view, hash !== renderedHash);
      renderedHash = hash;
      layout.setCurrentPage(route?.path);
      layout.showReadiness(ready);
    },
    (error, delayMs) => {
      if (error.status === 401) return showSignIn(error.message);
      if (renderedHash !== location.hash)
        mount(
          layout,
          [
            heading("Failed to load this page"),
            h(
              "p",
              null,
              button("Go back", "plain", () => history.back()),
            ),
          ],
          true,
        );
      renderedHash = location.hash;
      layout.setCurrentPage(currentRoute()?.path);
      layout.showError(error, delayMs);
    },
  );
  onActionComplete(() => {
    clearSelection();
    refresher.now();
  });
  window.addEventListener("hashchange", () => {
    layout.main.setAttribute("aria-busy", "true");
    refresher.now();
  });
  layout.main.append(emptyState("Loading…"));
  refresher.now();
}

/** Fetches the data for a route and renders its view. */
async function render(route, signal, ready) {
  if (!route) return [heading("Page not found"), emptyState("Choose a page from the navigation.")];
  if (!canOpen(route.path)) return [heading("No access"), emptyState("This token may not view this page.")];
  return route.view({ id: route.id, path: route.path, query: route.query, ready, get: (path) => get(path, signal) });
}

/** Mounts a view. A refresh patches it in place, while a navigation replaces it and focuses its heading. */
function mount(layout, view, isNavigation) {
  layout.main.removeAttribute("aria-busy");
  const next = h("main", { id: "main", tabindex: "-1" }, view);
  if (!isNavigation && hasSelection()) return;
  if (!isNavigation) return morph(layout.main, next);
  const hadView = layout.main.querySelector("h1") !== null;
  layout.main.replaceChildren(...next.childNodes);
  if (!hadView) return;
  window.scrollTo(0, 0);
  layout.main.querySelector("h1")?.focus({ preventScroll: true });
}

/** Shows the sign-in form. `errorMessage` explains why the previous attempt failed. */
function showSignIn(errorMessage) {
  document.querySelector("dialog")?.remove();
  const input = h("input", {
    type: "password",
    name: "token",
    required: true,
    autocomplete: "current-password",
    "aria-describedby": "token-hint",
  });
  const submit = (event) => {
    event.preventDefault();
    storeToken(input.value.trim());
    // Reloading discards everything that was fetched with an earlier token.
    location.reload();
  };
  document.title = "Sign in · Forebay";
  document.body.replaceChildren(
    h(
      "main",
      { class: "sign-in" },
      h(
        "form",
        { onsubmit: submit, class: "panel" },
        h("h1", null, brand()),
        h("label", { class: "field" }, h("span", null, "API token"), input),
        h(
          "p",
          { id: "token-hint", class: "description" },
          "A token from “forebay token create”, or admin.token. It is stored until this tab is closed.",
        ),
        errorMessage ? h("div", { class: "notice tone-bad", role: "alert" }, errorMessage) : null,
        h("button", { type: "submit", class: "primary" }, "Sign in"),
      ),
    ),
  );
  input.focus();
}
