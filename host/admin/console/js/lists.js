// Filtering, paging and row selection for list views. Filters and the page are stored in the URL.

import { withQuery } from "./api.js";
import { button } from "./components.js";
import { h } from "./dom.js";
import { ownTenant } from "./session.js";
import { stateLabel } from "./states.js";

const PAGE_ROWS = 50;
/**
 * A search request scans a bounded number of rows, so its page can be empty although more matches follow. This many
 * requests are sent before the user has to ask for more.
 */
const EMPTY_PAGES_MAX = 5;

/** @type {Input<"tenant">} */
export const TENANT_FILTER = { name: "tenant", label: "Tenant" };

/** @type {Input<"since" | "until">[]} */
export const TIME_FILTERS = [
  { name: "since", label: "Since (UTC)", type: "datetime-local", more: true },
  { name: "until", label: "Until (UTC)", type: "datetime-local", more: true },
];

/**
 * Returns the values of `fields` and the page cursor as API parameters.
 * @type {<Name extends string>(query: URLSearchParams, fields: Input<Name>[]) => { [Key in Name | "after"]?: any }}
 */
export function filterOf(query, fields) {
  const names = [...fields.map(({ name }) => name), "after"];
  return /** @type {any} */ (Object.fromEntries(names.map((name) => [name, query.get(name)])));
}

/**
 * Fetches the next page that has matches.
 * @type {<Path extends PathFor<"GET">>(get: Get, path: Path, filter: Params<"GET", Path>) => Promise<Reply<"GET", Path>>}
 */
export async function fetchPage(get, path, filter) {
  /** @type {any} */
  let page = { next: filter.after };
  for (let requests = 0; requests < EMPTY_PAGES_MAX; requests++) {
    page = await get(path, { limit: PAGE_ROWS, ...filter, after: page.next });
    if (page.items.length > 0 || !page.next) break;
  }
  return page;
}

/** Explains an empty page. `hint` says how to create the first item. */
export function emptyText(noun, query, page, hint) {
  if (page.next) return `No matching ${noun} so far. Select “Next page” to keep searching.`;
  if (query.get("after")) return `No further ${noun}.`;
  return query.size > 0 ? `No ${noun} match these filters.` : `No ${noun} yet. ${hint}`;
}

/**
 * Renders a filter form. Each field is `{ name, label, type, options, suggestions, placeholder, more }`. Fields with
 * `more` are collapsed unless one of them has a value. The parameters `fixed` stay as they are.
 */
export function filters(path, query, allFields, fixed = {}) {
  const fields = allFields.filter(({ name }) => name !== "tenant" || !ownTenant());
  if (fields.length === 0) return null;
  const submit = (event) => {
    event.preventDefault();
    const entries = [...event.currentTarget.querySelectorAll("[name]")].map(({ name, type, value }) => [
      name,
      value && type === "datetime-local" ? `${value}Z` : value.trim(),
    ]);
    location.hash = withQuery(path, { ...fixed, ...Object.fromEntries(entries) });
  };
  const isSet = ({ name }) => query.get(name);
  const render = (field) => h("label", null, h("span", null, field.label), control(field, query.get(field.name) ?? ""));
  const more = fields.filter((field) => field.more);
  return h(
    "form",
    // Key the form by its query so that navigation discards unsubmitted input.
    {
      class: "filters",
      onsubmit: submit,
      role: "search",
      "aria-label": "Filters",
      "data-path": path,
      "data-key": `filters ${query}`,
    },
    fields.filter((field) => !field.more).map(render),
    h("button", { type: "submit" }, "Filter"),
    fields.some(isSet) ? h("a", { href: `#${withQuery(path, fixed)}`, class: "button" }, "Clear") : null,
    more.length
      ? [
          h("details", { open: more.some(isSet) }, h("summary", null, "More filters")),
          h("div", { class: "filters more" }, more.map(render)),
        ]
      : null,
  );
}

function control({ name, type, options, suggestions, placeholder = "any" }, value) {
  if (options) {
    const option = (state) =>
      h(
        "option",
        { value: state, selected: state === value },
        state === "true" ? "yes" : stateLabel(state || placeholder),
      );
    return h(
      "select",
      { name, onchange: (event) => event.currentTarget.form.requestSubmit() },
      [...new Set(["", ...options, value])].map(option),
    );
  }
  if (type === "datetime-local") return h("input", { name, type, value: new Date(value).toJSON()?.slice(0, 19) });
  const list = suggestions && `${name}-suggestions`;
  return [
    h("input", { name, value, placeholder, list, autocapitalize: "none", spellcheck: "false", autocomplete: "off" }),
    suggestions &&
      h(
        "datalist",
        { id: list },
        suggestions.map((text) => h("option", { value: text })),
      ),
  ];
}

/** The key under which this tab remembers the cursor of the page before `after`. The API pages only forwards. */
const previousKey = (path, after) => `forebay.previous ${path} ${after}`;

/** Renders links to the first, previous and next pages of a list. */
export function pager(path, query, next) {
  const pageLink = (text, after, onclick) =>
    h("a", { href: `#${withQuery(path, { ...Object.fromEntries(query), after })}`, class: "button", onclick }, text);
  const current = query.get("after") ?? "";
  if (!current && !next) return null;
  const previous = current ? sessionStorage.getItem(previousKey(path, current)) : null;
  const remember = () => sessionStorage.setItem(previousKey(path, next), current);
  return h(
    "nav",
    { class: "pager", "aria-label": "Pages" },
    current ? pageLink("First page", null) : null,
    previous === null ? null : pageLink("Previous page", previous),
    next ? pageLink("Next page", next, remember) : h("span", { class: "none" }, "This is the last page."),
  );
}

const checkboxes = () => [...document.querySelectorAll("td.select input")];

/** Returns true while rows are selected. The view must not be refreshed then, or they could leave the page. */
export const hasSelection = () => checkboxes().some((box) => box.checked);

/** Deselects all rows. */
export function clearSelection() {
  for (const box of document.querySelectorAll(".select input")) box.checked = box.indeterminate = false;
  document.querySelector(".selection")?.replaceChildren();
}

/**
 * Returns a table column of checkboxes, and a bar that shows the buttons of `actionsFor(selectedRows)`.
 * @returns {{ column: Column<any>, bar: Node }}
 */
export function selection(rows, actionsFor) {
  const update = () => {
    const ids = new Set(
      checkboxes()
        .filter((box) => box.checked)
        .map((box) => box.value),
    );
    if (ids.size === 0) return clearSelection();
    const isAll = ids.size === rows.length;
    Object.assign(document.querySelector("th.select input"), { checked: isAll, indeterminate: !isAll });
    const actions = actionsFor(rows.filter((row) => ids.has(row.id))).filter(Boolean);
    document.querySelector(".selection").replaceChildren(
      h("strong", null, `${ids.size} selected`),
      h("span", { class: "hint" }, actions.length ? "Updates are paused" : "No action applies"),
      ...actions,
      // Narrow screens hide the table header with its checkbox.
      ...(isAll ? [] : [button("Select all", "plain", () => selectAll({ checked: true }))]),
      button("Deselect", "plain", clearSelection),
    );
  };
  const selectAll = ({ checked }) => {
    for (const box of checkboxes()) box.checked = checked;
    update();
  };
  return {
    column: [
      h("input", { type: "checkbox", "aria-label": "Select all", onchange: (event) => selectAll(event.currentTarget) }),
      ({ id }) => h("input", { type: "checkbox", value: id, "aria-label": `Select ${id}`, onchange: update }),
      "select",
    ],
    bar: h("div", { class: "selection", role: "status", "data-key": "selection" }),
  };
}
