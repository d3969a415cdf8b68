// Buttons that connect a tenant to an app (the operator's registration at a provider), and disconnect it. To connect,
// the console creates a single-use link, at which the customer gives consent or enters a key.

import { post, send } from "../api.js";
import { copyable, time } from "../components.js";
import { h } from "../dom.js";
import { tenantField } from "../fields.js";
import { can } from "../session.js";
import { actionButton } from "./common.js";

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

function linkButton(label, app, fields, tenantOf) {
  return actionButton(`${label}…`, "primary", {
    operation: "create_connection_link",
    title: `${label} to ${app}`,
    paragraphs: ["Creates a link for the customer, which works once. There they give their consent or enter a key."],
    label: "Create link",
    fields,
    command: (values) => `forebay connection link ${app} --tenant ${tenantOf(values) || "TENANT"} ${values.variables}`,
    run: async (values) => {
      const request = { origin: "*", variables: parseVariables(values.variables) };
      return linkMessage(await post("/api/v1/connections/{app}/links", { app, tenant: tenantOf(values) }, request));
    },
  });
}

/** Returns the button that creates a link with which a tenant is connected to an app. @param {Schema<"Credential">} app */
export function connect({ name, app }) {
  const fields = [{ ...tenantField(null), required: true }, variablesField(app?.variables)];
  return linkButton("Connect", name, fields, (values) => values.tenant);
}

/** Returns the same button for a known tenant. @param {{ tenant: string, app: string }} connection */
export function reconnect({ tenant, app }, label = "Reconnect") {
  return linkButton(label, app, [variablesField()], () => tenant);
}

/** Returns the button that ends a connection. @param {Schema<"Connection">} connection */
export function disconnect({ tenant, app }) {
  const options = [
    // A pack can declare flows that clean up at the provider when a tenant disconnects. `force` skips them.
    ["", "Wait for them"],
    ["true", "Skip them"],
  ];
  return actionButton("Disconnect…", "danger", {
    operation: "remove_connection",
    title: `Disconnect ${tenant} from ${app}`,
    paragraphs: ["Runs the packs' disconnect flows, and revokes the grant if the app has a revocation URL."],
    fields: [{ name: "force", label: "Flows", options, when: () => can("remove_connection.force") }],
    command: ({ force }) => `forebay connection delete ${app} --tenant ${tenant}${force ? " --force" : ""}`,
    run: async ({ force }) => {
      await send("DELETE", "/api/v1/connections/{app}", { app, tenant, force: force || undefined });
      return "The tenant is being disconnected.";
    },
  });
}
