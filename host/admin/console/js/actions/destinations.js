// Buttons that create, change and remove destinations and their bindings. A *binding* is one tenant's overrides for a
// destination that all tenants share.

import { send } from "../api.js";
import { NAME_FIELD, changes, tenantField } from "../fields.js";
import { actionButton, saveIfChanged, shellQuote } from "./common.js";

const choices = (...values) => [["", "default"], ...values.map((value) => [value, String(value)])];

/** @type {Input<"preset">} */
const PRESET = { name: "preset", label: "API preset", placeholder: "stripe", hint: "Supplies the URL and defaults." };
/** @type {Input<"url">} */
const URL_FIELD = { name: "url", label: "URL", placeholder: "https://api.example/hooks" };
/** @type {Input<"credential">} */
const CREDENTIAL = { name: "credential", label: "Credential", hint: "Name of a stored credential." };
/** @type {Input<"rate_limit">} */
const RATE_LIMIT = { name: "rate_limit", label: "Rate limit per tenant", placeholder: "100/10s" };

/**
 * Returns the fields other than the URL. `isOwned(values)` tells whether the destination belongs to a tenant.
 * @returns {Fields<"PUT", "/api/v1/destinations/{name}">}
 */
function settingFields(isOwned) {
  const when = (values) => !isOwned(values);
  /** @type {Fields<"PUT", "/api/v1/destinations/{name}">} */
  const advanced = [
    RATE_LIMIT,
    { name: "deadline_ms", label: "Timeout (ms)", type: "number" },
    { name: "retry_initial_ms", label: "First backoff (ms)", type: "number" },
    { name: "retry_max_ms", label: "Longest backoff (ms)", type: "number" },
    { name: "attempts_max", label: "Attempts", type: "number" },
    { name: "pack_retries", label: "Packs may limit retries", options: choices(true, false) },
    { name: "permanent_statuses", label: "Permanent statuses", type: "list", placeholder: "400, 422" },
    { name: "uncertain", label: "Unknown outcomes", options: choices("retry", "hold", "end") },
    {
      name: "idempotent",
      label: "Writes that are safe to repeat",
      type: "list",
      separator: ",",
      placeholder: "/search, PATCH /issues/*",
    },
    { name: "idempotency_key_hours", label: "Hours for which the API remembers a key", type: "number" },
    { name: "in_flight_messages", label: "In flight per lane", type: "number" },
    { name: "in_flight_initial", label: "Initial adaptive limit", type: "number", when },
    { name: "total_rate_limit", label: "Total rate limit", when },
    { name: "ordering", label: "Ordering", options: choices("none", "exact", "hashed"), when },
    { name: "allow_shared_credential", label: "Allow shared credential", options: choices(true, false), when },
    { name: "redirect_hosts", label: "Redirects that keep the credential", type: "list", placeholder: "*.api.example" },
    { name: "http2", label: "Offer HTTP/2", options: choices(true, false), when },
    { name: "trusted_packs", label: "Packs whose SQL needs no approval", type: "list", when },
    { name: "receipt_days", label: "Days to keep SQL receipts", type: "number", when },
    { name: "connections", label: "SQL connections per host", type: "number", when },
    { name: "weight", label: "Weight", type: "number", when },
  ];
  return [
    { name: "subscribe", label: "Subscribes to", type: "list", placeholder: "invoice.*, user.created", when: isOwned },
    { name: "secret", label: "Signing secret", hint: "Name of a secret. Without one, messages are unsigned." },
    CREDENTIAL,
    ...advanced.map((field) => ({ ...field, advanced: true })),
  ];
}

/** Returns a setting as an argument has it. */
const toText = (value) => (value?.constructor === Object ? JSON.stringify(value) : value);

function setCommand(name, settings) {
  const pairs = Object.entries(settings).map(([key, value]) => shellQuote(`${key}=${toText(value) ?? ""}`));
  return ["forebay destination set", name, ...pairs].join(" ");
}

/** @param {"PUT" | "PATCH"} method @param {Params<"PUT", "/api/v1/destinations/{name}">} parameters */
async function save(method, parameters, settings) {
  const { notes } = await send(method, "/api/v1/destinations/{name}", parameters, settings);
  return [`Destination ${parameters.name} is saved.`, ...notes].join(" ");
}

/** Returns the button that creates a destination. */
export function createDestination(tenant) {
  const settings = [PRESET, URL_FIELD, ...settingFields((values) => values.tenant)];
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
 * @param {Schema<"DestinationStatus">} destination
 */
export function editDestination({ name, version, settings }) {
  const shown = { ...settings };
  const fields = [
    { ...URL_FIELD, placeholder: settings?.url, hint: "Leave empty to keep the URL. Its path is never shown." },
    ...settingFields(() => name.includes(".")).map((field) => ({ ...field, value: shown[field.name] })),
  ];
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
      saveIfChanged(changes(fields, values), (keys) => save("PATCH", { name, version, reorder: values.reorder }, keys)),
  });
}

/** Returns the button that removes a destination. @param {Schema<"DestinationStatus">} destination */
export function removeDestination({ name, version }) {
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
  const overrides = [URL_FIELD, CREDENTIAL, RATE_LIMIT];
  return actionButton("Bind…", "primary", {
    operation: "bind_destination",
    title: `Bind ${name} for a tenant`,
    paragraphs: ["Sets the tenant's overrides. Empty fields stay as they are. To remove an override, unbind first."],
    fields: [{ ...tenantField(), required: true }, ...overrides],
    run: async (values) => {
      await send(
        "PUT",
        "/api/v1/destinations/{name}/bindings/{tenant}",
        { name, tenant: values.tenant },
        changes(overrides, values),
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
