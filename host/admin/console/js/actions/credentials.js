// Credential actions, including the OAuth2 round trip through the provider.

import { post, send } from "../api.js";
import { copyable } from "../components.js";
import { inspect } from "../dialog.js";
import { NAME_FIELD, changes, tenantField } from "../fields.js";
import { actionButton, stateMessage } from "./common.js";

/** Session storage key of the credential whose authorization is in progress. */
const PENDING_KEY = "forebay.authorization";

const TYPES = [
  ["bearer", "Bearer token"],
  ["basic", "Basic authentication"],
  ["api_key", "API key"],
  ["oauth2", "OAuth2"],
];

/** @type {Record<string, Fields<"PUT", "/api/v1/credentials/{name}">>} */
const FIELDS_BY_TYPE = {
  bearer: [{ name: "token", label: "Token", type: "password", required: true }],
  basic: [
    { name: "username", label: "User name", required: true },
    { name: "password", label: "Password", type: "password" },
  ],
  api_key: [
    { name: "header", label: "Header", placeholder: "x-api-key", required: true },
    { name: "prefix", label: "Prefix", hint: "Text before the key, including any space." },
    { name: "key", label: "Key", type: "password", required: true },
  ],
  oauth2: [
    { name: "token_url", label: "Token URL", required: true },
    { name: "authorize_url", label: "Authorization URL", hint: "Leave empty for the client credentials grant." },
    { name: "client_id", label: "Client ID", required: true },
    { name: "client_secret", label: "Client secret", type: "password" },
    {
      name: "client_auth",
      label: "Send the secret as",
      options: [
        ["basic", "Basic authentication"],
        ["body", "A form field"],
      ],
    },
    { name: "scopes", label: "Scopes", type: "list" },
  ],
};
const SPEC_FIELDS = Object.entries(FIELDS_BY_TYPE).flatMap(([type, fields]) =>
  fields.map((field) => ({ ...field, when: (values) => values.type === type })),
);

const identify = ({ name, tenant }) => (tenant ? { name, tenant } : { name, shared: true });
const target = ({ name, tenant }) => `${name} ${tenant ? `--tenant ${tenant}` : "--shared"}`;

/**
 * Returns the button that replaces a credential, or creates one if it has no `name`.
 * @param {Partial<Schema<"Credential">>} credential
 */
export function setCredential({ name, tenant, type }) {
  const identity = name ? [] : [NAME_FIELD, tenantField(tenant, "Leave empty for a shared credential.")];
  return actionButton(name ? "Replace…" : "New credential…", name ? "primary" : "create", {
    operation: "set_credential",
    title: name ? `Replace ${name}` : "New credential",
    paragraphs: name ? [] : ["Replaces any credential with the same name and tenant."],
    label: "Save",
    fields: [...identity, { name: "type", label: "Type", value: type, options: TYPES }, ...SPEC_FIELDS],
    run: async (values) => {
      /** @type {any} */
      const spec = { type: values.type, password: values.password, ...changes(SPEC_FIELDS, values) };
      const saved = await send("PUT", "/api/v1/credentials/{name}", identify({ name, tenant, ...values }), spec);
      return `Credential ${saved.name} is saved.${saved.state === "needs_authorization" ? " Select “Connect” to authorize it." : ""}`;
    },
  });
}

/** Returns the button that deletes a credential. @param {Schema<"Credential">} credential */
export function removeCredential(credential) {
  return actionButton("Remove…", "danger", {
    operation: "remove_credential",
    title: `Remove ${credential.name}`,
    paragraphs: ["Messages that need it will wait. It is not revoked at the provider."],
    command: `forebay credential delete ${target(credential)}`,
    run: async () => {
      await send("DELETE", "/api/v1/credentials/{name}", identify(credential));
      return "The credential is removed.";
    },
  });
}

/** Returns the button that sends the user to the provider's consent page. @param {Schema<"Credential">} credential */
export function authorizeCredential(credential) {
  const redirect = location.origin + location.pathname;
  return actionButton("Connect…", "primary", {
    operation: "begin_authorization",
    title: `Connect ${credential.name}`,
    paragraphs: ["Opens the provider's consent page. First register this redirect URI there:", copyable(redirect)],
    command: `forebay credential authorize ${target(credential)}`,
    run: async () => {
      const { url } = await post("/api/v1/credentials/{name}/authorize", identify(credential), {
        redirect_uri: redirect,
      });
      sessionStorage.setItem(PENDING_KEY, JSON.stringify(credential));
      location.assign(url);
      return "Opening the provider…";
    },
  });
}

/** Completes this tab's authorization if a provider has just redirected back. The host checks `state`. */
export function finishAuthorization() {
  const credential = JSON.parse(sessionStorage.getItem(PENDING_KEY));
  const { code, state, error, error_description } = Object.fromEntries(new URLSearchParams(location.search));
  if (!credential || !state) return;
  sessionStorage.removeItem(PENDING_KEY);
  history.replaceState(null, "", `${location.pathname}#/credentials`);
  inspect(`Connect ${credential.name}`, async () => {
    if (!code) throw new Error(`The provider refused: ${error_description ?? error}`);
    return stateMessage(
      "The credential",
      (await post("/api/v1/credentials/{name}/callback", identify(credential), { code, state })).state,
    );
  });
}
