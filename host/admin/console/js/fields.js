// Form fields of dialogs.
//
// A field is `{ name, label, value, hint, placeholder, required }`, and optionally:
// - `type`: `password`, `number`, `list` for comma-separated strings, `lines` for text with line breaks, or `json`.
// - `separator`: what splits a `list`. By default, white space does too.
// - `keywords`: values that a `list` takes instead of items, such as `true`.
// - `options`: `[value, label]` pairs, which make it a select.
// - `suggestions`: texts that an input offers.
// - `rows`: the height of a `lines` or `json` field.
// - `when(values)`: whether the field applies.
// - `advanced`: whether it starts collapsed.

import { h } from "./dom.js";
import { ownTenant } from "./session.js";

/** A field for the name of a new resource. */
export const NAME_FIELD = {
  name: "name",
  label: "Name",
  required: true,
  pattern: "[a-z0-9][a-z0-9_\\-]{0,62}",
  hint: "Lowercase letters, digits, “-” and “_”.",
};

/** Returns a field that selects a tenant. It is fixed if the token is limited to one. */
export function tenantField(value, hint) {
  const field = { name: "tenant", label: "Tenant" };
  return ownTenant() ? { ...field, value: ownTenant(), readonly: true } : { ...field, value, hint };
}

/** Renders the fields of a form. */
export function renderFields(fields) {
  const advanced = fields.filter((field) => field.advanced);
  return [
    fields.filter((field) => !field.advanced).map(renderField),
    advanced.length
      ? h("details", null, h("summary", null, "Advanced"), h("div", { class: "field-grid" }, advanced.map(renderField)))
      : null,
  ];
}

function renderField(field) {
  const {
    name,
    label,
    type,
    options,
    suggestions,
    rows = 3,
    hint,
    placeholder,
    required,
    pattern,
    readonly,
  } = field;
  const attributes = { name, placeholder, required, readonly, autocapitalize: "none", spellcheck: "false" };
  const value = initialText(field);
  let control;
  if (options) {
    const choices = options.map(([option, text]) => [String(option), text]);
    // A select that lacks its value would show the first option, and that would count as a change.
    if (value !== "" && !choices.some(([option]) => option === value)) choices.push([value, value]);
    const renderOption = ([option, text]) => h("option", { value: option, selected: option === value }, text);
    control = h("select", { name, required }, choices.map(renderOption));
  } else if (type === "lines" || type === "json" || value.includes("\n")) {
    // An input would drop the line breaks.
    control = h("textarea", { ...attributes, rows, class: type ?? "lines", autocomplete: "off" }, value);
  } else {
    const autocomplete = type === "password" ? "new-password" : "off";
    const list = suggestions && `dialog-${name}-suggestions`;
    control = [
      h("input", { ...attributes, value, pattern, type: type === "list" ? null : type, autocomplete, list }),
      list &&
        h(
          "datalist",
          { id: list },
          suggestions.map((text) => h("option", { value: text })),
        ),
    ];
  }
  return h("label", { class: "field" }, h("span", null, label), control, hint ? h("small", null, hint) : null);
}

/** Returns a field's value as its control holds it until the user edits it. Browsers normalize line breaks. */
function initialText({ type, value }) {
  if (value === null || value === undefined) return "";
  if (type === "list" && Array.isArray(value)) return initialText({ type: "text", value: value.join(", ") });
  return type === "json" || typeof value === "object" ? JSON.stringify(value) : String(value).replace(/\r\n?/g, "\n");
}

/** Disables the fields that do not apply, and returns the text of the others by name. */
export function readFields(form, fields) {
  const values = () => Object.fromEntries(new FormData(form));
  for (const { name, when } of fields.filter((field) => field.when)) {
    const control = form.elements.namedItem(name);
    control.disabled = control.parentElement.hidden = !when(values());
  }
  return values();
}

/** Returns the typed values of the fields that the user changed. A cleared field is null. */
export function changes(fields, values) {
  const changed = fields.filter((field) => field.name in values && values[field.name] !== initialText(field));
  return Object.fromEntries(changed.map((field) => [field.name, parse(field, values[field.name])]));
}

function parse({ type, options, separator = /[\s,]+/, keywords = [] }, text) {
  if (text === "") return null;
  if (options) return options.find(([option]) => String(option) === text)[0];
  if (type === "list") {
    const items = text.split(separator).flatMap((item) => item.trim() || []);
    return keywords.find((keyword) => String(keyword) === text.trim()) ?? items;
  }
  if (type === "json") return parseJson(text);
  return type === "number" ? Number(text) : text;
}

/** Text that is not valid JSON is sent as a string, so that the host's error says what it expects. */
function parseJson(text) {
  try {
    return JSON.parse(text);
  } catch {
    return text;
  }
}
