// The keys of a destination, and a form field for each. Both come from the API's description, where `x-rules` says who
// may set a key and to which destinations it applies.

import { withCode } from "./components.js";
import { ownTenant } from "./session.js";

/** The fields that a form starts with. The others are collapsed. */
const MAIN_KEYS = ["preset", "url", "subscribe", "secret", "credential"];

/** An example of a list or a table, in the syntax of the configuration file. The placeholder has the form's instead. */
const FILE_EXAMPLE = /,? such as `[[{].*?`/;

let cached;

/**
 * Returns the JSON Schema of each key by its name. They are fetched once.
 * @type {(get: Get) => Promise<Record<string, any>>}
 */
export async function fetchKeys(get) {
  cached ??= /** @type {any} */ (await get("/api/v1/openapi.json")).components.schemas.DestinationSpec.properties;
  return cached;
}

/** Returns a value as the form, the list of settings and `forebay destination set` have it. */
export function toText(value, separator = ", ") {
  if (Array.isArray(value) && value.every((item) => typeof item === "string")) return value.join(separator);
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}

/** Returns `true` if a key applies to a destination with this URL, which is a tenant's own or shared. */
export function appliesTo(schema, isOwned, url) {
  const isSql = /^(postgres|postgresql|mysql|mariadb):/.test(url);
  const unmet = isOwned ? ["shared", "sql"] : ["owned", isSql ? "http" : "sql"];
  return !unmet.some((rule) => schema["x-rules"]?.includes(rule));
}

/** Returns a field for each key that the token may set. `applies(schema, values)` decides when it is shown. */
export function keyFields(keys, applies) {
  const names = [...new Set([...MAIN_KEYS, ...Object.keys(keys)])];
  return names
    .filter((name) => !ownTenant() || keys[name]["x-rules"]?.includes("tenant"))
    .map((name) => ({
      name,
      label: name,
      ...control(keys[name]),
      hint: withCode(keys[name].description.replace(FILE_EXAMPLE, "")),
      placeholder: keys[name].examples && `e.g. ${toText(keys[name].examples[0])}`,
      advanced: !MAIN_KEYS.includes(name),
      when: (values) => applies(keys[name], values),
    }));
}

function control(schema) {
  const variants = schema.anyOf ?? [schema];
  const choices = variants.flatMap((variant) => (variant.type === "boolean" ? [true, false] : (variant.enum ?? [])));
  if (variants.some(({ items }) => items?.type === "string")) return { type: "list", separator: ",", keywords: choices };
  if (choices.length > 0) return { options: [["", "default"], ...choices.map((choice) => [choice, String(choice)])] };
  return { type: { integer: "number", array: "json", object: "json" }[schema.type] };
}
