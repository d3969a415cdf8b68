// Buttons that connect a tenant to an app (the operator's registration at a provider), and disconnect it. To connect,
// the console creates a single-use link, at which the customer gives consent or enters a key.

import { post, send } from "../api.js";
import { copyable, time } from "../components.js";
import { h } from "../dom.js";
import { tenantField } from "../fields.js";
import { can } from "../session.js";
import { actionButton, shellQuote } from "./common.js";

/** Returns the field for the variables in the URLs of an app or a credential. `names` are those that it is known to need. */
export function variablesField(names = []) {
  return {
    name: "variables",
    label: "Variables",
    value: names.map((name) => `${name}=`).join(" "),
    hint: "NAME=VALUE for each variable in the provider's URLs, if they have any.",
    advanced: names.length === 0,
  };
}

/** Parses the text of a `variablesField`. */
export function parseVariables(text) {
  const pairs = text.split(/\s+/).filter(Boolean);
  // Only the first `=` ends the name, because a value can contain more of them.
  return Object.fromEntries(pairs.map((pair) => pair.split(/=(.*)/, 2)));
}

/** Renders a link that has just been created. @param {Schema<"Link">} link */
export function linkMessage({ url, expires_at: expiresAt }) {
  return [
    h("p", null, h("a", { href: url, target: "_blank", rel: "noopener" }, "Open the link"), ", or copy it:"),
    copyable(url),
    h("p", null, "It expires ", time(expiresAt), "."),
  ];
}

// Only an app that cannot name accounts needs this.
const ACCOUNT_FIELD = {
  name: "account",
  label: "If the app cannot name accounts",
  options: [
    ["", "Use the app's default"],
    ["same", "It is the same account"],
    ["new", "It is a new account"],
  ],
};

/** Returns the arguments with which the CLI selects a connection. */
function selection(app, tenant, connection) {
  const option = connection && connection !== "default" ? ` --connection ${shellQuote(connection)}` : "";
  return `${app} --tenant ${tenant}${option}`;
}

/** Names a connection in a title. @param {Schema<"Connection">} connection */
function describe({ app, name, label, account }) {
  const details = [name !== "default" && name, label ?? account].filter(Boolean).join(", ");
  return details ? `${app} (${details})` : app;
}

/** `known` has the tenant and the connection, unless `fields` ask for them. */
function linkButton(label, app, fields, known) {
  return actionButton(`${label}…`, "primary", {
    operation: "create_connection_link",
    tenant: known.tenant,
    title: `${label} to ${known.connection && known.connection !== "default" ? `${app} (${known.connection})` : app}`,
    paragraphs: ["Creates a link for the customer, which works once. There they give their consent or enter a key."],
    label: "Create link",
    fields,
    command: (values) => {
      const { tenant, connection, account, variables } = { ...values, ...known };
      const flag = account ? ` --${account}-account` : "";
      return `forebay connection link ${selection(app, tenant || "TENANT", connection)}${flag} ${variables}`;
    },
    run: async (values) => {
      const { tenant, connection, account, variables } = { ...values, ...known };
      const same = account ? account === "same" : undefined;
      const request = { origin: "*", variables: parseVariables(variables), same_account: same };
      const target = { app, tenant, connection: connection || undefined };
      return linkMessage(await post("/api/v1/connections/{app}/links", target, request));
    },
  });
}

/** Returns the button that creates a link with which a tenant is connected to an app. @param {Schema<"Credential">} app */
export function connect({ name, app }) {
  const fields = [
    { ...tenantField(null), required: true },
    { name: "connection", label: "Connection", hint: "A name for it, if the tenant connects several accounts." },
    variablesField(app?.variables),
    { ...ACCOUNT_FIELD, advanced: true },
  ];
  return linkButton("Connect", name, fields, {});
}

/**
 * Returns the same button for a known connection, whose `name` may also be its ID.
 * @param {{ tenant: string, app: string, name?: string | null, account?: string | null }} connection
 */
export function reconnect({ tenant, app, name, account }, label = "Reconnect") {
  const renewal = account ? [] : [{ ...ACCOUNT_FIELD, value: "same" }];
  return linkButton(label, app, [variablesField(), ...renewal], { tenant, connection: name });
}

/** Returns the button that disconnects a connection. @param {Schema<"Connection">} item */
export function disconnect(item) {
  const { tenant, app, name: connection } = item;
  const flows = [
    // A pack can declare flows that clean up at the provider when a tenant disconnects. `force` skips them.
    ["", "Wait for them"],
    ["true", "Skip them"],
  ];
  const data = [
    ["", "Keep them for a reconnect"],
    ["true", "Erase them"],
  ];
  return actionButton("Disconnect…", "danger", {
    operation: "remove_connection",
    tenant,
    title: `Disconnect ${tenant} from ${describe(item)}`,
    paragraphs: ["Runs the packs' disconnect flows, and revokes the grant if the app has a revocation URL."],
    fields: [
      { name: "force", label: "Flows", options: flows, when: () => can("remove_connection.force") },
      { name: "erase", label: "Records and state", options: data, when: () => can("remove_connection.erase") },
    ],
    command: ({ force, erase }) =>
      `forebay connection delete ${selection(app, tenant, connection)}${force ? " --force" : ""}${erase ? " --erase" : ""}`,
    run: async ({ force, erase }) => {
      const options = { force: force || undefined, erase: erase || undefined };
      // The name may have passed to another account since the page was loaded.
      await send("DELETE", "/api/v1/connections/{app}", { app, tenant, connection: item.id ?? connection, ...options });
      return "The tenant is being disconnected.";
    },
  });
}

/** Returns the button that erases the data of a removed connection. @param {Schema<"Connection">} item */
export function erase({ tenant, app, id }) {
  return actionButton("Erase…", "danger", {
    operation: "remove_connection.erase",
    tenant,
    title: `Erase ${id} of ${tenant}`,
    paragraphs: ["Erases its records and state, and ends its waiting work. This cannot be undone."],
    command: () => `forebay connection delete ${selection(app, tenant, id)} --erase`,
    run: async () => {
      await send("DELETE", "/api/v1/connections/{app}", { app, tenant, connection: id ?? undefined, erase: true });
      return "Its data is being erased.";
    },
  });
}
