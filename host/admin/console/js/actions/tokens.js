// API token actions.

import { post, send, withQuery } from "../api.js";
import { copyable } from "../components.js";
import { h } from "../dom.js";
import { NAME_FIELD, tenantField } from "../fields.js";
import { now } from "../format.js";
import { actionButton } from "./common.js";

const DAY_MS = 86_400_000;

const ROLES = [
  ["read", "Read: view data, including payloads"],
  ["send", "Send: send, cancel and reschedule messages"],
  ["read,send", "Read and send"],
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
      const request = { name, roles: roles.split(","), expires_at: days ? new Date(now() + days * DAY_MS) : undefined };
      const { token } = await post(withQuery("/api/v1/tokens", { tenant }), request);
      return [h("p", null, "Copy the token now. It will not be shown again."), copyable(token)];
    },
  });
}

/** Returns the button that revokes a token. */
export function revokeToken({ name, tenant }) {
  return actionButton("Revoke…", "danger", {
    operation: "revoke_token",
    title: `Revoke ${name}`,
    paragraphs: ["All hosts refuse the token within seconds. This cannot be undone."],
    command: `forebay token delete ${name}${tenant ? ` --tenant ${tenant}` : ""}`,
    run: async () => {
      await send("DELETE", withQuery(`/api/v1/tokens/${name}`, { tenant }));
      return "The token is revoked.";
    },
  });
}
