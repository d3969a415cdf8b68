// Entry point: renders the view for the current URL and refreshes it periodically.
//
// The console is a single page without a framework or a build step. A *view* (in views/, listed in router.js) is an
// async function that fetches from the admin API and returns DOM nodes. Each refresh calls it again, and `morph`
// patches the differences into the page. An *action* (in actions/) is a button that opens a dialog, which sends a
// change.
//
// The JSDoc types, such as `View` and `Schema<"Run">`, are declared in tests/tidy/console/types.d.ts.

import { get, readiness } from "./api.js";
import { button, emptyState, heading } from "./components.js";
import { onActionComplete } from "./dialog.js";
import { h, morph } from "./dom.js";
import { closeFeed } from "./feed.js";
import { Layout, brand, sectionTabs } from "./layout.js";
import { clearSelection, hasSelection } from "./lists.js";
import { canOpen, homePath } from "./navigation.js";
import { Refresher } from "./refresh.js";
import { currentRoute } from "./router.js";
import { acceptSignInLink, applyTheme, setCaller, storeToken, token } from "./session.js";

applyTheme();
// `navigate` restores the scroll position, because the browser would do so before the view has loaded.
history.scrollRestoration = "manual";
acceptSignInLink();
// Opening such a link where the console is already shown changes only the fragment.
window.addEventListener("hashchange", () => acceptSignInLink() && location.reload());
if (token() === null) showSignIn();
else get("/api/v1/whoami").then(start, (error) => showSignIn(error.message));

function start(caller) {
  setCaller(caller);
  const refresh = () => {
    clearSelection();
    refresher.now();
  };
  const layout = new Layout({
    onRefresh: refresh,
    onPause: () => (refresher.isPaused = !refresher.isPaused),
  });
  let renderedHash = null;
  const scrollPositions = new Map();
  const navigate = (view, hash) => {
    scrollPositions.set(renderedHash, window.scrollY);
    // The panels of a run and of the operations page have their own pagers and filters, which change only the query.
    // The page is then patched in place, so that it keeps its scroll position.
    const isSameView = /^#\/(runs\/|operations)/.test(hash) && hash.split("?")[0] === renderedHash?.split("?")[0];
    renderedHash = hash;
    if (isSameView) return morph(layout.main, h("main", { id: "main", tabindex: "-1" }, view));
    replaceView(layout.main, view);
    // The saved position applies only after Back or Forward. Only then has the history entry been marked as visited.
    window.scrollTo(0, (history.state?.isVisited && scrollPositions.get(hash)) || 0);
    history.replaceState({ isVisited: true }, "");
  };
  const refresher = new Refresher(
    async (signal) => {
      // The tokens of applications and of deployments cannot see the overview, so they go to the first page that they
      // can.
      if (currentRoute()?.path === "/" && !canOpen("/") && homePath()) history.replaceState(null, "", `#${homePath()}`);
      const route = currentRoute();
      const hash = location.hash;
      const readinessRequest = readiness(signal);
      const rendering = render(route, signal, readinessRequest, refresher);
      const [view, ready] = await Promise.all([rendering, readinessRequest]);
      layout.main.removeAttribute("aria-busy");
      if (hash !== renderedHash) navigate(view, hash);
      else if (!hasSelection()) morph(layout.main, h("main", { id: "main", tabindex: "-1" }, view));
      layout.setCurrentPage(route?.path);
      layout.showReadiness(ready);
    },
    (error, delayMs) => {
      if (error.status === 401) return showSignIn(error.message);
      layout.main.removeAttribute("aria-busy");
      if (renderedHash !== location.hash) navigate(failureView(layout.main), location.hash);
      layout.setCurrentPage(currentRoute()?.path);
      layout.showError(error, delayMs);
    },
  );
  onActionComplete(refresh);
  window.addEventListener("hashchange", () => {
    layout.main.setAttribute("aria-busy", "true");
    closeFeed();
    refresher.now();
  });
  // A browser has only six connections to a host, for all of its tabs.
  document.addEventListener("visibilitychange", () => document.hidden && closeFeed());
  layout.main.append(emptyState("Loading…"));
  refresher.now();
}

/** Fetches the data for a route and renders its view. */
async function render(route, signal, ready, refresher) {
  if (!route) return [heading("Page not found"), emptyState("Choose a page from the navigation.")];
  if (!canOpen(route.path)) return [heading("No access"), emptyState("This token may not view this page.")];
  const { view, id, path, query } = route;
  /** @type {Get} */
  const getUntilAborted = (path, parameters) => get(path, parameters, signal);
  const content = await view({ id, path, query, ready, refresher, get: getUntilAborted });
  return [sectionTabs(path), content];
}

/** Renders a view that failed to load. A list keeps its filter form, so that a rejected value can be corrected. */
function failureView(main) {
  const form = main.querySelector("form.filters");
  const back = button("Go back", "plain", () => history.back());
  return [heading("Failed to load this page"), form?.dataset.path === currentRoute()?.path && form, h("p", null, back)];
}

/** Replaces the view. The focus moves to its heading, unless the user is editing a filter. */
function replaceView(main, view) {
  const hadView = main.querySelector("h1") !== null;
  const filter = main.querySelector(".filters [name]:focus")?.name;
  main.replaceChildren(...h("main", null, view).childNodes);
  if (!hadView) return;
  const field = filter && main.querySelector(`.filters [name="${filter}"]`);
  (field ?? main.querySelector("h1")).focus({ preventScroll: true });
  if (field?.type === "text") field.selectionStart = field.value.length;
}

/** Shows the sign-in form. `errorMessage` explains why the previous attempt failed. */
function showSignIn(errorMessage) {
  closeFeed();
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
    // Editors and chats put curly quotes around pasted text. `fetch` refuses a header with such characters.
    const value = input.value.replace(/^[\s\p{Pi}\p{Pf}\p{Cf}„]+|[\s\p{Pi}\p{Pf}\p{Cf}]+$/gu, "");
    if (!/^[ -\xff]+$/.test(value)) return showSignIn("This is not a token: it has an invalid character.");
    storeToken(value);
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
          "A token from “forebay token create”, or the admin token. Unless you have configured that, it is in the file " +
            "admin.token in the host’s data directory. It is stored until this tab is closed.",
        ),
        errorMessage ? h("div", { class: "notice tone-bad", role: "alert" }, errorMessage) : null,
        h("button", { type: "submit", class: "primary" }, "Sign in"),
        // The host may accept the stored token later, once it is reachable or an operator has acted.
        token() !== null && button("Retry with the same token", "plain", () => location.reload()),
      ),
    ),
  );
  input.focus();
}
