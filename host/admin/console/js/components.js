// UI components shared by the views. Each is a function that returns DOM nodes, which `h` in dom.js creates.
//
// A *tone*, such as `good` or `warn`, selects a colour (see states.js).

import { withQuery } from "./api.js";
import { h } from "./dom.js";
import { absolute, bytes, prettyJson, relative, shortId } from "./format.js";
import { canOpen } from "./navigation.js";
import { stateLabel, stateTone } from "./states.js";

/** Renders a state as a coloured badge. */
export function badge(state, tone = stateTone(state)) {
  return h(
    "span",
    { class: `badge tone-${tone}` },
    h("span", { class: "dot", "aria-hidden": "true" }),
    stateLabel(state),
  );
}

/** Renders a timestamp in both absolute and relative form. */
export function time(value) {
  if (!value) return null;
  return h(
    "time",
    { datetime: value, title: value, class: "timestamp" },
    h("span", { class: "absolute" }, absolute(value).replace(" UTC", "")),
    h("span", { class: "relative" }, relative(value)),
  );
}

const ID_ROUTES = { evt: "events", run: "runs", msg: "messages" };

/** Returns the URL fragment of an ID's detail view, or null if it is not an ID. */
export function hrefForId(id) {
  // Providers use prefixes such as `evt_` too. Their IDs are keys here, and must not be taken for ours.
  const route = ID_ROUTES[/^(evt|run|msg)_[0-9a-f]{32}$/.exec(id)?.[1]];
  return route ? `#/${route}/${encodeURIComponent(id)}` : null;
}

/** Renders a link to the detail view of an ID. Its text defaults to the abbreviated ID. */
export function idLink(id, text) {
  if (!id) return null;
  if (!canOpen(`/${ID_ROUTES[id.slice(0, 3)]}`)) return text ?? h("span", { class: "id", title: id }, shortId(id));
  return h("a", { href: hrefForId(id), class: text ? null : "id", title: text ?? id }, text ?? shortId(id));
}

/** Renders a link to a view, or only its text if the token cannot open that view. */
export function link(text, path, query = {}) {
  return canOpen(path) ? h("a", { href: `#${withQuery(path, query)}` }, text) : text;
}

/** Renders a link to one execution on the page of its run. @param {{ id: string }} execution */
export function executionLink({ id }, text = shortId(id)) {
  return h("a", { href: `#${withQuery(`/runs/${id}`, { execution: id })}`, title: id }, text);
}

/** Renders a link to the page of a tenant. */
export function tenantLink(tenant) {
  return link(tenant, `/tenants/${tenant}`);
}

/** Renders text with a button that copies it. */
export function copyable(text) {
  const copy = async ({ currentTarget: target }) => {
    // The Clipboard API exists only on HTTPS and localhost.
    if (navigator.clipboard) await navigator.clipboard.writeText(text);
    else {
      getSelection()?.selectAllChildren(target.previousSibling);
      document.execCommand("copy");
    }
    target.textContent = "Copied";
  };
  return h("span", { class: "copyable" }, h("code", null, text), button("Copy", "small", copy));
}

/** Renders text for a `clip` column, with its full form in a tooltip. */
export function clip(text) {
  return text ? h("span", { title: text }, text) : null;
}

/** Renders secondary text on its own line, if there is any. */
export function hint(text) {
  return text ? h("p", { class: "hint" }, withCode(text)) : null;
}

/** Renders the parts of a string that are in backticks as code. */
export function withCode(text) {
  if (typeof text !== "string") return text;
  return text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h("code", null, part) : part));
}

/** Renders the notes that are not falsy next to a value. */
export function aside(...notes) {
  return notes.some(Boolean) ? h("span", { class: "aside" }, notes.filter(Boolean).join(", ")) : null;
}

/**
 * Renders a view's header with its title, state, description and action buttons.
 * @param {any} title
 * @param {{ state?: unknown, description?: unknown, actions?: unknown[] }} [options]
 */
export function heading(title, { state, description, actions } = {}) {
  const buttons = (actions ?? []).filter(Boolean);
  return h(
    "header",
    { class: "heading" },
    h(
      "div",
      null,
      h("h1", { tabindex: "-1" }, title, state ? [" ", state] : null),
      description ? h("p", { class: "description" }, description) : null,
    ),
    buttons.length ? h("div", { class: "actions" }, buttons) : null,
  );
}

/** Renders a titled panel. */
export function section(title, ...children) {
  return panel(title, [], ...children);
}

/** Renders a titled panel with buttons or links next to its title. */
export function panel(title, actions, ...children) {
  const head = h("div", { class: "panel-head" }, h("h2", null, title), h("div", { class: "actions" }, actions));
  return h("section", { class: "panel", "data-key": `section ${title}` }, head, ...children);
}

/** Renders `[name, value]` pairs as a description list, omitting empty values. */
export function propertyList(entries) {
  const present = entries.filter(([, value]) => value !== null && value !== undefined && value !== "");
  return h(
    "dl",
    { class: "properties" },
    present.map(([name, value]) => h("div", { "data-key": name }, h("dt", null, name), h("dd", null, value))),
  );
}

/**
 * Renders a table that collapses into cards on narrow screens. Each column is `[header, renderCell, className]`, or
 * falsy to omit it. `keyOf` returns a row's unique key, and `empty` is the text to show if there are no rows.
 * @type {<Row>(label: string, columns: ColumnsOf<Row>, rows: Row[], keyOf: (row: Row) => any, empty?: string) => Node}
 */
export function table(label, allColumns, rows, keyOf, empty) {
  if (rows.length === 0) return emptyState(empty);
  const columns = allColumns.flatMap((column) => (column ? [column] : []));
  const head = columns.map(([name, , kind]) => h("th", { scope: "col", class: kind ?? null }, name));
  const body = rows.map((row) =>
    h(
      "tr",
      { "data-key": keyOf(row) },
      columns.map(([name, cell, kind]) =>
        h(
          "td",
          { "data-label": typeof name === "string" && name, class: kind ?? null },
          cell(row) ?? h("span", { class: "none" }, "–"),
        ),
      ),
    ),
  );
  return h(
    "div",
    { class: "table-container" },
    h("table", { "aria-label": label }, h("thead", null, h("tr", null, head)), h("tbody", null, body)),
  );
}

/**
 * Returns a table column with the buttons of `actionsFor(row)`.
 * @type {<Row>(actionsFor: (row: Row) => unknown) => Column<Row>}
 */
export function rowActions(actionsFor) {
  return ["Actions", (row) => h("div", { class: "row-actions" }, actionsFor(row)), "fit controls"];
}

/** Renders a placeholder for missing content. */
export function emptyState(text) {
  return h("p", { class: "empty" }, text);
}

/** Renders a block of text that scrolls, also with the keyboard. */
export function codeBlock(label, text) {
  return h("pre", { tabindex: "0", role: "group", "aria-label": label }, text);
}

/** Renders a notice. The `bad` tone is announced to screen readers as an alert. */
export function notice(tone, ...children) {
  return h("div", { class: `notice tone-${tone}`, role: tone === "bad" ? "alert" : null }, ...children);
}

/** Renders a notice with a button beside its content. */
export function banner(tone, content, action) {
  const box = h("div", { class: "banner" }, h("div", null, content), action);
  return h("div", { class: `notice tone-${tone}` }, box);
}

/** Renders a button. `kind` is its CSS class, such as `plain`, `primary` or `danger`. */
export function button(text, kind, onclick) {
  return h("button", { type: "button", class: kind, onclick }, text);
}

/**
 * Renders a table of HTTP headers. The API returns null for redacted credentials.
 * @param {Schema<"HeaderValue">[]} list
 */
export function headers(list, empty = "") {
  return table(
    "Headers",
    [
      ["Name", ({ name }) => h("code", null, name), "fit"],
      [
        "Value",
        ({ value }) => (value === null ? h("span", { class: "none" }, "redacted") : h("code", null, value)),
        "wide",
      ],
    ],
    list,
    (header) => list.indexOf(header),
    empty,
  );
}

/**
 * Renders a payload. JSON is pretty-printed, with the raw form in an expandable section.
 * @param {Schema<"Body">} content
 */
export function body(content, type) {
  if (content.bytes === 0) return [hint("The body is empty.")];
  // If the token may not see payloads, the API removes the content but still reports its size.
  if (content.data === "") return [hint(`The body (${bytes(content.bytes)}) is hidden from this token.`)];
  const truncation = content.truncated ? "truncated" : null;
  const description = [type, bytes(content.bytes), content.encoding === "base64" ? "base64-encoded" : null, truncation]
    .filter(Boolean)
    .join(", ");
  const pretty = content.encoding === "utf-8" && !content.truncated ? prettyJson(content.data) : null;
  return [
    h("p", { class: "description" }, description),
    codeBlock("Body", pretty ?? content.data),
    pretty === null ? null : h("details", null, h("summary", null, "Raw"), h("pre", { tabindex: "0" }, content.data)),
  ];
}
