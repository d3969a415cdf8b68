// Buttons that create and revoke API tokens, for views/access.js.

import { post, send } from "../api.js";
import { copyable } from "../components.js";
import { h } from "../dom.js";
import { NAME_FIELD, tenantField } from "../fields.js";
import { now } from "../format.js";
import { caller, ownTenant } from "../session.js";
import { actionButton } from "./common.js";

const DAY_MS = 86_400_000;

const ROLES = [
  ["monitor", "Monitor: view runs and metrics, without payloads"],
  ["read", "Read: view data, including payloads"],
  ["send", "Send: start runs, and send signals and messages"],
  ["read,send", "Read and send"],
  ["connect", "Connect: manage customers' connections"],
  ["application", "Application: send, connect, and create and delete tenants"],
  ["deploy", "Deploy: install, activate and roll back packs"],
  ["operate", "Operate: also replay, redrive and pause"],
  ["admin", "Admin: also change the configuration"],
];

/** Returns the button that creates a token and shows it once. */
export function createToken(tenant) {
  return actionButton("New token…", "create", {
    operation: "create_token",
    title: "New token",
    label: "Create",
    fields: [
      NAME_FIELD,
      { name: "roles", label: "Role", options: ROLES },
      tenantField(tenant, "Leave empty for all tenants."),
      { name: "days", label: "Expires in (days)", type: "number", placeholder: "never" },
    ],
    run: async ({ name, roles, tenant, days }) => {
      const expiry = days ? new Date(now() + days * DAY_MS).toISOString() : undefined;
      const { token } = await post("/api/v1/tokens", { tenant }, { name, roles: roles.split(","), expires_at: expiry });
      return [h("p", null, "Copy the token now. It will not be shown again."), copyable(token)];
    },
  });
}

/** Returns the button that revokes a token. @param {Schema<"Token">} token */
export function revokeToken({ name, tenant, created_by }) {
  // A tenant's token may revoke only itself, and the tokens that the tenant has created.
  if (ownTenant() && caller.name !== `${tenant}/${name}` && !created_by.startsWith(`${tenant}/`)) return null;
  return actionButton("Revoke…", "danger", {
    operation: "revoke_token",
    title: `Revoke ${name}`,
    paragraphs: ["All hosts refuse the token, and those that it has created, within seconds. This cannot be undone."],
    fields: [{ name: "successor", label: "Successor", hint: "Optional. The name of a token that stays valid." }],
    command: ({ successor }) =>
      `forebay token delete ${name}${tenant ? ` --tenant ${tenant}` : ""}` +
      (successor ? ` --successor ${successor}` : ""),
    run: async ({ successor }) => {
      await send("DELETE", "/api/v1/tokens/{name}", { name, tenant, successor: successor || undefined });
      return "The token is revoked.";
    },
  });
}
