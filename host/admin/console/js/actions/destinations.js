// Buttons that create, change and remove destinations and their bindings. A *binding* is one tenant's overrides for a
// destination that all tenants share.

import { send } from "../api.js";
import { appliesTo, keyFields, toText } from "../destination_keys.js";
import { NAME_FIELD, changes, tenantField } from "../fields.js";
import { ownTenant } from "../session.js";
import { actionButton, saveIfChanged, shellQuote } from "./common.js";

/** @type {Fields<"PUT", "/api/v1/destinations/{name}/bindings/{tenant}">} */
const OVERRIDES = [
  { name: "url", label: "URL", placeholder: "https://api.example/hooks" },
  { name: "credential", label: "Credential", hint: "Name of one of the tenant's credentials." },
  { name: "rate_limit", label: "Rate limit", placeholder: "100/10s" },
];

function setCommand(name, settings) {
  const pairs = Object.entries(settings).map(([key, value]) => shellQuote(`${key}=${toText(value ?? "", ",")}`));
  return ["forebay destination set", name, ...pairs].join(" ");
}

/** @param {"PUT" | "PATCH"} method @param {Params<"PUT", "/api/v1/destinations/{name}">} parameters */
async function save(method, parameters, settings) {
  const { notes } = await send(method, "/api/v1/destinations/{name}", parameters, settings);
  return [`Destination ${parameters.name} is saved.`, ...notes].join(" ");
}

/** Returns the button that creates a destination. `keys` is the result of `fetchKeys`. */
export function createDestination(keys, tenant) {
  const settings = keyFields(keys, (schema, values) => appliesTo(schema, values.tenant, values.url));
  // A destination that belongs to one tenant is named `TENANT.NAME`.
  const fullName = (values) => [values.tenant, values.name || "NAME"].filter(Boolean).join(".");
  return actionButton("New destination…", "create", {
    operation: "put_destination",
    title: "New destination",
    label: "Create",
    fields: [NAME_FIELD, tenantField(tenant, "Leave empty to share it between all tenants."), ...settings],
    command: (values) => setCommand(fullName(values), changes(settings, values)),
    // The host saves only if `version` is the current one. 0 stands for no destination, so this never replaces one.
    run: (values) =>
      save("PUT", { name: fullName(values), version: 0 }, changes(settings, values)).catch((error) => {
        throw error.code === "version_conflict" ? new Error(`Destination ${fullName(values)} already exists.`) : error;
      }),
  });
}

/**
 * Returns the button that changes a destination, unless somebody else changes it first.
 * @param {Options} keys The result of `fetchKeys`.
 * @param {Schema<"DestinationStatus">} destination
 */
export function editDestination(keys, { name, version, settings, stored_settings, operator_keys }) {
  const { url, ...shown } = settings ?? stored_settings ?? {};
  // If the URL changes the kind of destination, the keys of the old kind stay in view, so that they can be cleared.
  const applies = (schema, values) => [url, values.url || url].some((url) => appliesTo(schema, name.includes("."), url));
  const hiddenUrl = { placeholder: url, hint: "Leave empty to keep the URL. Its path is never shown." };
  const fields = keyFields(keys, applies)
    // A preset is not stored: it only supplies the values of other keys.
    .filter((field) => field.name !== "preset" && !(ownTenant() && operator_keys.includes(field.name)))
    .map((field) => ({ ...field, value: shown[field.name], ...(field.name === "url" && hiddenUrl) }));
  // `ordering` decides which queue each message waits in. If it changes, delivery is interrupted while the pending
  // messages are sorted into their new queues, so the host does that only if it is asked to.
  const reorder = {
    name: "reorder",
    label: "If messages are pending",
    options: [
      ["", "Do not save"],
      ["true", "Reorder them"],
    ],
    advanced: true,
    when: (values) => "ordering" in changes(fields, values),
  };
  return actionButton("Edit…", "primary", {
    operation: "patch_destination",
    title: `Edit ${name}`,
    label: "Save",
    fields: [...fields, reorder],
    command: (values) => setCommand(name, changes(fields, values)) + (values.reorder ? " --reorder" : ""),
    run: (values) =>
      saveIfChanged(changes(fields, values), (body) => save("PATCH", { name, version, reorder: values.reorder }, body)),
  });
}

/** Returns the button that removes a destination. @param {Schema<"DestinationStatus">} destination */
export function removeDestination({ name, version, operator_keys }) {
  if (ownTenant() && operator_keys.length > 0) return null;
  return actionButton("Remove…", "danger", {
    operation: "remove_destination",
    title: `Remove ${name}`,
    fields: [
      {
        name: "pending",
        label: "If messages are pending",
        options: [
          ["", "Do not remove it"],
          ["wait", "Hold them until it is created again"],
        ],
      },
    ],
    command: ({ pending }) => `forebay destination delete ${name}${pending && " --pending wait"}`,
    returnTo: "/destinations",
    run: async ({ pending }) => {
      await send("DELETE", "/api/v1/destinations/{name}", { name, version, pending });
      return `Destination ${name} is removed.`;
    },
  });
}

/** Returns the button that sets a tenant's overrides for a shared destination. */
export function bindDestination(name) {
  return actionButton("Bind…", "primary", {
    operation: "bind_destination",
    title: `Bind ${name} for a tenant`,
    paragraphs: ["Sets the tenant's overrides. Empty fields stay as they are. To remove an override, unbind first."],
    fields: [{ ...tenantField(), required: true }, ...OVERRIDES],
    run: async (values) => {
      await send(
        "PUT",
        "/api/v1/destinations/{name}/bindings/{tenant}",
        { name, tenant: values.tenant },
        changes(OVERRIDES, values),
      );
      return "The binding is saved.";
    },
  });
}

/** Returns the button that removes a tenant's overrides. */
export function unbindDestination(name, tenant) {
  return actionButton("Unbind…", "danger", {
    operation: "unbind_destination",
    title: `Unbind ${name} for ${tenant}`,
    paragraphs: [
      "The tenant will use the destination's own URL and settings.",
      "If it has its own URL or credential and messages are pending, all of its requests wait until you bind it again.",
    ],
    command: `forebay destination bind ${name} --tenant ${tenant} --delete`,
    run: async () => {
      await send("DELETE", "/api/v1/destinations/{name}/bindings/{tenant}", { name, tenant });
      return "The binding is removed.";
    },
  });
}
