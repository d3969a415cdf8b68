// Layout shared by all views: navigation, host status and search.

import { withQuery } from "./api.js";
import { button, hint, hrefForId } from "./components.js";
import { h } from "./dom.js";
import { MENU, canOpen, entryOf, openSections } from "./navigation.js";
import { caller, clearToken, nextTheme, theme, version } from "./session.js";

/** Renders the page shell and owns its dynamic elements. */
export class Layout {
  /** Container for the current view. */
  main = h("main", { id: "main", tabindex: "-1" });
  #errorBanner = h("div", { class: "error-banner", role: "status", "aria-live": "polite" });
  #ready = h("a", { href: "#/", class: "badge tone-muted" }, "…");
  #updated = h("span", { class: "updated" });
  #pause = h("button", { type: "button", class: "small" }, "Pause");
  #menu = button("Menu", "small menu", () => (this.#menu.ariaExpanded = this.#menu.ariaExpanded !== "true"));
  #navLinks = new Map();

  /** `onRefresh` refreshes immediately. `onPause` toggles auto-refresh and returns whether it is now paused. */
  constructor({ onRefresh, onPause }) {
    this.#pause.onclick = () => {
      const isPaused = onPause();
      this.#pause.textContent = isPaused ? "Resume" : "Pause";
      this.#pause.setAttribute("aria-pressed", String(isPaused));
    };
    const skip = h("a", { href: "#main", class: "skip", onclick: (event) => this.#skip(event) }, "Skip to content");
    const refresh = h(
      "button",
      { type: "button", class: "small", onclick: onRefresh, title: "Refresh (r)" },
      "Refresh",
    );
    document.body.replaceChildren(
      skip,
      h(
        "header",
        { class: "top-bar" },
        brand(),
        canOpen("/search") && search(),
        h("div", { class: "refresh-controls" }, this.#ready, this.#updated, this.#pause, refresh),
        this.#menu,
      ),
      h(
        "nav",
        { class: "sidebar", "aria-label": "Views" },
        MENU.map((entry) => this.#link(entry)),
        footer(),
      ),
      h("div", { class: "content" }, this.#errorBanner, this.main),
    );
    document.addEventListener("keydown", (event) => onKey(event, onRefresh));
  }

  #closeMenu() {
    this.#menu.ariaExpanded = false;
  }

  /** Highlights the current navigation item and sets the page title. */
  setCurrentPage(current) {
    document.title = `${this.main.querySelector("h1").firstChild.textContent} · Forebay`;
    for (const [entry, anchor] of this.#navLinks)
      anchor.ariaCurrent = current && entryOf(current) === entry ? "page" : null;
  }

  /** Shows the host's readiness and the time of the last update. @param {Schema<"Readiness">} readiness */
  showReadiness(readiness) {
    this.#ready.className = `badge tone-${readiness.ready ? "good" : "bad"}`;
    this.#ready.replaceChildren(
      h("span", { class: "dot", "aria-hidden": "true" }),
      readiness.ready ? "ready" : "not ready",
    );
    this.#updated.textContent = `${new Date().toISOString().slice(11, 19)} UTC`;
    this.#errorBanner.replaceChildren();
  }

  /** Shows a refresh error and warns that the view may be stale. */
  showError(error, delayMs) {
    const retryNote = [400, 403, 404, 422].includes(error.status)
      ? ""
      : `The data shown may be stale. Retrying in ${Math.round(delayMs / 1_000)} s.`;
    this.#errorBanner.replaceChildren(h("div", { class: "notice tone-bad" }, error.message, hint(retryNote)));
    if (error.status === 0) {
      this.#ready.className = "badge tone-bad";
      this.#ready.replaceChildren(h("span", { class: "dot", "aria-hidden": "true" }), "unreachable");
    }
  }

  #link(entry) {
    const [first] = openSections(entry);
    if (!first) return null;
    const image = h("svg", { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d: entry.icon }));
    // A tenant's token can open the routes, but not the flows that this menu entry is named after.
    const name = first === entry.sections[0] ? entry.name : first.name;
    const anchor = h("a", { href: `#${first.path}`, onclick: () => this.#closeMenu() }, image, name);
    this.#navLinks.set(entry, anchor);
    return anchor;
  }

  #skip(event) {
    // The URL fragment is used for routing, so it must not change.
    event.preventDefault();
    this.main.focus();
  }
}

/** Renders the tabs that lead to the other sections of the same entry, if `path` is a section that has any. */
export function sectionTabs(path) {
  const entry = entryOf(path);
  const sections = entry ? openSections(entry) : [];
  if (sections.length < 2 || !sections.some((section) => section.path === path)) return null;
  const tab = (section) =>
    h("a", { href: `#${section.path}`, "aria-current": section.path === path && "page" }, section.name);
  return h("nav", { class: "sections", "aria-label": "Sections" }, sections.map(tab));
}

/** Renders the logo and the product name. */
export function brand() {
  return h(
    "a",
    { href: "#/", class: "brand" },
    h("img", { src: new URL("../icon.svg", import.meta.url), alt: "" }),
    "Forebay",
  );
}

/** Renders the search box. An ID opens its detail view directly. */
function search() {
  const input = h("input", {
    type: "search",
    name: "q",
    placeholder: "Search by tenant, ID, tag, event type or key",
    "aria-label": "Search",
    spellcheck: "false",
    autocomplete: "off",
  });
  const submit = (event) => {
    event.preventDefault();
    const q = input.value.trim();
    if (q) location.hash = hrefForId(q) ?? withQuery("/search", { q });
    input.value = "";
    input.blur();
  };
  return h(
    "form",
    { class: "search", role: "search", onsubmit: submit },
    input,
    h("kbd", { "aria-hidden": "true" }, "/"),
  );
}

function footer() {
  const label = () => `Theme: ${theme()}`;
  const cycleTheme = (event) => {
    nextTheme();
    event.currentTarget.textContent = label();
  };
  const signOut = () => {
    clearToken();
    location.reload();
  };
  return h(
    "div",
    { class: "sidebar-footer" },
    h("div", { class: "caller" }, caller.name, hint(`${caller.roles.join(", ")} · ${caller.tenant ?? "all tenants"}`)),
    h("button", { type: "button", class: "small", onclick: cycleTheme }, label()),
    h("button", { type: "button", class: "small", onclick: signOut }, "Sign out"),
    h("span", { class: "version" }, `Forebay ${version()} · Times in UTC`),
  );
}

/** Handles keyboard shortcuts: `/` focuses the search box and `r` refreshes. */
function onKey(event, onRefresh) {
  const isTyping =
    event.target instanceof Element && event.target.matches("input:not([type=checkbox]), textarea, select");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
  if (event.key === "/") {
    event.preventDefault();
    document.querySelector(".search input")?.focus();
  } else if (event.key === "r") {
    onRefresh();
  }
}
