// Buttons that create, change and delete a tenant (one customer), and its secrets, pack settings, schedules and
// records.

import { get, send } from "../api.js";
import { button, idLink } from "../components.js";
import { confirm, inspect } from "../dialog.js";
import { NAME_FIELD, changes } from "../fields.js";
import { can, isAdmin, isOperator, ownTenant } from "../session.js";
import { actionButton, saveIfChanged, shellQuote, stateMessage } from "./common.js";

/** @type {(tenant: Partial<Schema<"Tenant">>) => Input<keyof Schema<"TenantSettings"> | "pack_selection">[]} */
const settingFields = ({ weight, packs, storage }) => [
  {
    name: "weight",
    label: "Weight",
    type: "number",
    value: weight,
    required: true,
    hint: "Its relative share of capacity.",
  },
  // An empty list could mean either all packs or none.
  {
    name: "pack_selection",
    label: "Packs",
    value: packs ? (packs.length ? "listed" : "none") : "all",
    options: [
      ["all", "All, including future ones"],
      ["listed", "Only those listed"],
      ["none", "None"],
    ],
    hint: "A tenant created at runtime gets only listed forwards.",
  },
  {
    name: "packs",
    label: "Listed packs",
    type: "list",
    value: packs,
    required: true,
    hint: "Separated by commas.",
    when: (values) => values.pack_selection === "listed",
  },
  {
    name: "quota_mib",
    label: "Storage quota in MiB",
    type: "number",
    value: storage?.bytes_max ? storage.bytes_max / 2 ** 20 : null,
    hint: "Bodies, headers, journals and state, before compression. Leave empty for the default.",
  },
  {
    name: "quota_rows",
    label: "Storage quota in rows",
    type: "number",
    value: storage?.rows_max,
    hint: "Events, runs, messages and other records. Leave empty for the default.",
  },
];

/** Returns the changes to `settingFields`, as the API takes them. */
function settingChanges(fields, values) {
  const { pack_selection: selection, ...changed } = changes(fields, values);
  if (selection === "all") changed.packs = null;
  if (selection === "none") changed.packs = [];
  return changed;
}

/** Returns the button that creates a tenant. */
export function createTenant() {
  // Applications may create tenants too, but only an admin may set their weight, packs and quota.
  const settings = isAdmin() ? settingFields({ weight: 1 }) : [];
  return actionButton("New tenant…", "create", {
    operation: "set_tenant",
    title: "New tenant",
    label: "Create",
    fields: [NAME_FIELD, ...settings],
    run: async ({ name, ...values }) => {
      const target = { tenant: name, create_only: true };
      const { state } = await send("PATCH", "/api/v1/tenants/{tenant}", target, settingChanges(settings, values));
      return stateMessage(`Tenant ${name}`, state);
    },
  });
}

/** Returns the button that changes a tenant's weight, packs and quota. @param {Schema<"Tenant">} tenant */
export function editTenant(tenant) {
  if (!isAdmin()) return null;
  const fields = settingFields(tenant);
  return actionButton("Edit…", "primary", {
    operation: "set_tenant",
    title: `Edit ${tenant.name}`,
    label: "Save",
    fields,
    run: (values) =>
      saveIfChanged(settingChanges(fields, values), async (changed) => {
        await send("PATCH", "/api/v1/tenants/{tenant}", { tenant: tenant.name }, changed);
        return "The tenant is saved.";
      }),
  });
}

/** Returns the button that suspends an active tenant or resumes any other. @param {Schema<"Tenant">} tenant */
export function toggleSuspension({ name, state }) {
  if (state === "deleting") return null;
  if (state !== "active") return setState(name, "active", "Resume", "Everything that was held is run and sent.");
  const effect = "Webhooks are still accepted. Messages, steps, timers and schedules are held.";
  return setState(name, "suspended", "Suspend", effect);
}

/** Returns the button that disables a tenant. @param {Schema<"Tenant">} tenant */
export function disableTenant({ name, state }) {
  if (state === "disabled") return null;
  const effect = "Its webhooks, sends and tokens are refused, and all of its work is held. Nothing is deleted.";
  return setState(name, "disabled", "Disable", effect);
}

/** @type {(name: string, next: Schema<"TenantState">, text: string, effect: string) => Node | null} */
function setState(name, next, text, effect) {
  if (!isAdmin()) return null;
  return actionButton(`${text}…`, "primary", {
    operation: "set_tenant",
    title: `${text} ${name}`,
    paragraphs: [effect],
    command: `forebay tenant set ${name} --state ${next}`,
    run: async () => {
      const tenant = await send("PATCH", "/api/v1/tenants/{tenant}", { tenant: name }, { state: next });
      return stateMessage(`Tenant ${name}`, tenant.state);
    },
  });
}

/** Returns the button that deletes a tenant and erases its data. @param {Schema<"Tenant">} tenant */
export function deleteTenant({ name, state }) {
  // An application could otherwise undo a suspension, by creating the tenant again.
  if (state !== "active" && !isAdmin()) return null;
  return actionButton("Delete…", "danger", {
    operation: "delete_tenant",
    title: `Delete ${name}`,
    paragraphs: [
      "Erases its events, messages (including unsent ones), state, secrets and tokens. This cannot be undone.",
    ],
    fields: [{ name: "confirmation", label: `Type “${name}” to confirm`, required: true, pattern: name }],
    command: `forebay tenant delete ${name} --yes`,
    returnTo: "/tenants",
    run: async () => {
      await send("DELETE", "/api/v1/tenants/{tenant}", { tenant: name });
      return "Erasure has started.";
    },
  });
}

/**
 * Returns the buttons that replace and remove a secret.
 * @param {string} tenant
 * @param {Schema<"StoredSecret">} secret
 */
export function secretActions(tenant, { name, by_operator }) {
  if (by_operator && ownTenant()) return [];
  // Only the host writes the secrets of registered routes.
  return [!name.startsWith("registered-") && setSecret(tenant, name), removeSecret(tenant, name)];
}

/** Returns the button that replaces a secret, or creates one if `name` is omitted. */
export function setSecret(tenant, name) {
  return actionButton(name ? "Replace…" : "New secret…", "primary", {
    operation: "set_secret",
    title: name ? `Replace ${name}` : `New secret for ${tenant}`,
    paragraphs: ["Routes verify webhooks with secrets, and destinations sign messages with them."],
    label: "Save",
    fields: [
      ...(name ? [] : [NAME_FIELD]),
      { name: "value", label: "Value", type: "password", required: true },
      { name: "previous", label: "Previous value", type: "password", hint: "Optional. Stays valid during a rotation." },
    ],
    run: async (input) => {
      const values = [input.value, input.previous].filter(Boolean);
      const target = name ? { tenant, name } : { tenant, name: input.name, create_only: true };
      await send("PUT", "/api/v1/tenants/{tenant}/secrets/{name}", target, { values });
      return "The secret is saved.";
    },
  });
}

/** Returns the button that deletes a secret. */
function removeSecret(tenant, name) {
  return actionButton("Remove…", "danger", {
    operation: "remove_secret",
    title: `Remove ${name}`,
    paragraphs: [
      "Unless a secret file replaces it, routes that need it reject webhooks, and messages that need it wait.",
    ],
    command: `forebay secret delete ${name} --tenant ${tenant}`,
    run: async () => {
      await send("DELETE", "/api/v1/tenants/{tenant}/secrets/{name}", { tenant, name });
      return "The secret is removed.";
    },
  });
}

/** Returns the button that overrides a pack's settings for a tenant. */
export function editPackSettings(tenant, pack) {
  if (!can("patch_settings")) return null;
  const path = "/api/v1/packs/{pack}/settings/{tenant}";
  const title = `Settings of ${pack} for ${tenant}`;
  /** @param {Schema<"PackSettings">} settings */
  const open = ({ defaults, overrides, operator_keys }) => {
    const fixed = { readonly: true, hint: "An operator has set this." };
    const fields = Object.entries(defaults).map(([name, placeholder]) => ({
      name,
      label: name,
      placeholder,
      value: overrides[name],
      ...(ownTenant() && operator_keys.includes(name) && fixed),
    }));
    if (fields.length === 0) return inspect(title, async () => "This pack has no settings.");
    const run = (values) =>
      saveIfChanged(changes(fields, values), async (changed) => {
        await send("PATCH", path, { pack, tenant }, { overrides: changed });
        return "The settings are saved.";
      });
    confirm({ title, paragraphs: ["Empty fields use the pack's defaults."], fields, label: "Save", run });
  };
  return button("Settings…", "plain", () =>
    get(path, { pack, tenant }).then(open, (error) => inspect(title, () => Promise.reject(error))),
  );
}

/** Returns the buttons that run, pause and change a schedule in a tenant. @param {Schema<"TenantSchedule">} schedule */
export function scheduleActions(tenant, pack, schedule) {
  const { name, app, offered, state, every_seconds, cron, time_zone, operator_keys } = schedule;
  if (!offered && !isOperator()) return [];
  /** Like `actionButton`, unless an operator has set `key` and the token is not one's. */
  const keyButton = (key, text, options) =>
    isOperator() || !operator_keys.includes(key) ? actionButton(text, "primary", { ...options, tenant }) : null;
  const command = `forebay pack schedule ${pack} ${name} --tenant ${tenant}`;
  const change = async (keys) => {
    const changed = await send("PATCH", "/api/v1/packs/{pack}/schedules/{tenant}", { pack, tenant }, { name, ...keys });
    return stateMessage(`Schedule ${name}`, changed.state);
  };
  /** @type {Fields<"PATCH", "/api/v1/packs/{pack}/schedules/{tenant}">} */
  const timing = [
    { name: "cron", label: "Cron expression", value: cron, placeholder: "30 8 * * MON-FRI" },
    { name: "time_zone", label: "Time zone", value: time_zone, placeholder: "Europe/Berlin" },
    { name: "every_seconds", label: "Or a period in seconds", type: "number", value: every_seconds },
  ];
  // The API removes a key that is 0 or empty.
  const timingChanges = (values) => {
    const entries = Object.entries(changes(timing, values));
    return Object.fromEntries(entries.map(([key, value]) => [key, value ?? (key === "every_seconds" ? 0 : "")]));
  };
  const option = ([key, value]) => `--${key.replace("_", "-")} ${shellQuote(String(value))}`;
  const verb = state === "paused" ? "Resume" : "Pause";
  return [
    keyButton("paused", "Run now…", {
      operation: "start_run",
      title: `Run ${name} now`,
      paragraphs: ["It starts after any run of the schedule that is in progress."],
      fields: app ? [{ name: "connection", label: "Connection", hint: "Needed if the tenant has several." }] : [],
      command: ({ connection }) =>
        `forebay run start ${pack} ${name} --tenant ${tenant}` +
        (connection ? ` --connection ${shellQuote(connection)}` : ""),
      run: async ({ connection }) => {
        const request = { pack, flow: name, connection: connection || undefined };
        const { id } = await send("POST", "/api/v1/runs", { tenant }, request);
        return ["The run ", idLink(id), " is queued."];
      },
    }),
    keyButton("paused", `${verb}…`, {
      operation: "patch_schedule",
      title: `${verb} ${name} for ${tenant}`,
      command: `${command} --${verb.toLowerCase()}`,
      run: () => change({ paused: state !== "paused" }),
    }),
    keyButton("cron", "Times…", {
      operation: "patch_schedule",
      title: `Times of ${name} for ${tenant}`,
      paragraphs: ["Empty fields use the pack's. A new cron expression replaces a period, and the other way round."],
      label: "Save",
      fields: timing,
      command: (values) => [command, ...Object.entries(timingChanges(values)).map(option)].join(" "),
      run: (values) => saveIfChanged(timingChanges(values), change),
    }),
  ];
}

/** Returns the button that deletes the records whose keys start with `prefix`. */
export function deleteRecords({ tenant, pack, connection, kind }, prefix) {
  const options = `${connection ? ` --connection ${shellQuote(connection)}` : ""}${kind ? " --state" : ""}`;
  return actionButton("Delete all…", "danger", {
    operation: "delete_records",
    title: `Delete all that start with ${prefix}`,
    paragraphs: ["This includes later pages. The pack may write them again."],
    command: `forebay record delete ${pack} --prefix ${shellQuote(prefix)} --tenant ${tenant}${options}`,
    run: async (_, progress) => {
      for (let total = 0; ;) {
        // One request deletes a limited number. With a `kind`, it deletes the state that flows keep for each source
        // (the object that events are about) instead of the pack's ordinary key-value records.
        const selection = { tenant, pack, connection, kind, prefix };
        const { deleted, has_more } = await send("DELETE", "/api/v1/records", selection);
        total += deleted;
        if (!has_more) return `Deleted ${total}.`;
        progress(`Deleted ${total} so far…`);
      }
    },
  });
}
