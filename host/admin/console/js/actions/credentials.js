// Credential actions, including those on apps and connections.

import { post, send } from "../api.js";
import { button, copyable, hint, link, propertyList, time } from "../components.js";
import { inspect } from "../dialog.js";
import { h } from "../dom.js";
import { NAME_FIELD, changes, tenantField } from "../fields.js";
import { actionButton } from "./common.js";

const TYPES = [
  ["bearer", "Bearer token"],
  ["basic", "Basic authentication"],
  ["api_key", "API key"],
  ["oauth2", "OAuth2"],
  ["aws_sigv4", "AWS access key"],
  ["template", "Template or client certificate"],
  ["form", "Form for customers' keys"],
];

const FROM_HOST_NAME = "Leave empty to take it from the destination's host name.";

/** @type {Fields<"PUT", "/api/v1/credentials/{name}">} */
const APP_FIELDS = [
  { name: "return_urls", label: "Return URLs", type: "list", hint: "Where an app's links may send the browser." },
  { name: "account", label: "Account ID", placeholder: "{/team/id}", advanced: true },
  { name: "api_url", label: "API URL", placeholder: "{/instance_url}", advanced: true },
  { name: "api_hosts", label: "API hosts", type: "list", placeholder: "*.my.example.com", advanced: true },
];

/** @type {Record<string, Fields<"PUT", "/api/v1/credentials/{name}">>} */
const FIELDS_BY_TYPE = {
  bearer: [{ name: "token", label: "Token", type: "password", required: true }],
  basic: [
    { name: "username", label: "User name", required: true },
    { name: "password", label: "Password", type: "password" },
  ],
  api_key: [
    { name: "header", label: "Header", placeholder: "x-api-key" },
    { name: "prefix", label: "Prefix", hint: "Text before the key, including any space." },
    { name: "key", label: "Key", type: "password", required: true },
  ],
  oauth2: [
    { name: "token_url", label: "Token URL" },
    { name: "authorize_url", label: "Authorization URL", hint: "Only if a user gives consent." },
    { name: "client_id", label: "Client ID" },
    { name: "client_secret", label: "Client secret", type: "password" },
    { name: "scopes", label: "Scopes", type: "list" },
    ...APP_FIELDS,
    { name: "private_key", label: "Private key", type: "lines", hint: "PEM, or a JSON key file.", advanced: true },
  ],
  aws_sigv4: [
    { name: "access_key_id", label: "Access key ID", required: true },
    { name: "secret_access_key", label: "Secret access key", type: "password", required: true },
    { name: "session_token", label: "Session token", type: "password" },
    { name: "region", label: "Region", placeholder: "eu-west-1", hint: FROM_HOST_NAME },
    { name: "service", label: "Service", placeholder: "sqs", hint: FROM_HOST_NAME },
  ],
  template: [
    { name: "secrets", label: "Secrets", type: "json", placeholder: '{"token": "…"}' },
    { name: "headers", label: "Headers", type: "json", placeholder: '{"x-token": "{token}"}' },
    { name: "query", label: "Query", type: "json", placeholder: '{"token": "{token}"}', advanced: true },
    { name: "path", label: "Path", placeholder: "/bot{token}", advanced: true },
    { name: "certificate", label: "Client certificate and key", type: "lines", hint: "PEM.", advanced: true },
  ],
  form: [
    { name: "title", label: "Title" },
    { name: "fields", label: "Fields", type: "json", placeholder: '[{"name": "token", "label": "API token"}]' },
    { name: "credential", label: "Credential", type: "json", placeholder: '{"type": "bearer", "token": "{token}"}' },
    { name: "check", label: "Check", placeholder: "https://api.example/me", hint: "Succeeds only with a working key." },
    ...APP_FIELDS,
  ],
};
/** @type {Fields<"PUT", "/api/v1/credentials/{name}">} */
const SPEC_FIELDS = [
  { name: "preset", label: "Preset", placeholder: "hubspot", hint: "Supplies the keys that you leave empty." },
  ...[...new Set(Object.values(FIELDS_BY_TYPE).flat().reverse())].reverse().map((field) => ({
    ...field,
    when: (values) => FIELDS_BY_TYPE[values.type].includes(field),
  })),
];

/** OAuth2 has too many rare keys for a field each. */
const OTHER_KEYS = {
  name: "other_keys",
  label: "Other keys, as JSON",
  type: "lines",
  placeholder: '{"client_auth": "body"}',
  advanced: true,
  when: ({ type = "oauth2" }) => type === "oauth2",
};

const identify = ({ name, tenant }) => (tenant ? { name, tenant } : { name, shared: true });
const target = ({ name, tenant }) => `${name} ${tenant ? `--tenant ${tenant}` : "--shared"}`;
const forceField = (label, careful, forced) => ({
  name: "force",
  label,
  options: [
    ["", careful],
    ["true", forced],
  ],
});
const SKIP_FLOWS = forceField("Flows", "Wait for them", "Skip them");
const BREAK_CONNECTIONS = forceField("If connections would stop working", "Refuse", "Proceed");

/** Returns the keys that the user has set in `fields`. @returns {any} */
function keysOf(fields, values) {
  try {
    return { ...JSON.parse(values.other_keys || "{}"), ...changes(fields, values) };
  } catch {
    throw new Error("The other keys are not valid JSON.");
  }
}

/** @param {Schema<"Credential">} credential */
function savedMessage({ name, state, app }) {
  const next = state === "needs_authorization" ? " Select “Connect” to authorize it." : "";
  const redirect = app?.redirect_uri ? redirectHint(app.redirect_uri) : null;
  return [h("p", null, `Credential ${name} is saved.${next}`), redirect];
}

const redirectHint = (uri) => [h("p", null, "Register this redirect URI with the provider:"), copyable(uri)];

/** Returns the button that creates or replaces a credential. */
export function createCredential(tenant) {
  return actionButton("New credential…", "create", {
    operation: "set_credential",
    title: "New credential",
    paragraphs: ["Replaces any credential with the same name and tenant."],
    label: "Save",
    fields: [
      NAME_FIELD,
      tenantField(tenant, "Leave empty for an app or a shared credential."),
      { name: "type", label: "Type", options: TYPES },
      ...SPEC_FIELDS,
      OTHER_KEYS,
    ],
    run: async (values) => {
      const spec = { type: values.type, password: values.password, ...keysOf(SPEC_FIELDS, values) };
      return savedMessage(await send("PUT", "/api/v1/credentials/{name}", identify(values), spec));
    },
  });
}

/** Returns the button that changes some keys, such as the secret. @param {Schema<"Credential">} credential */
export function changeCredential(credential) {
  const { name, type, app, options } = credential;
  const values = app ? options : {};
  if (!type || !(type in FIELDS_BY_TYPE)) return null;
  const fields = FIELDS_BY_TYPE[type].map((field) => ({ ...field, required: false, value: values[field.name] }));
  return actionButton("Edit…", "primary", {
    operation: "patch_credential",
    title: `Edit ${name}`,
    paragraphs: ["Fields that you do not change keep their values. To rotate the secret, enter only that."],
    command: `forebay credential set ${target(credential)}`,
    label: "Save",
    fields: [
      ...fields,
      ...(type === "oauth2" ? [OTHER_KEYS] : []),
      ...(app ? [{ ...BREAK_CONNECTIONS, advanced: true }] : []),
    ],
    run: async (values) => {
      const patch = keysOf(fields, values);
      // A session token is valid only with the key that it was issued for.
      if (patch.secret_access_key) patch.session_token ??= null;
      const parameters = { ...identify(credential), force: values.force || undefined };
      return savedMessage(await send("PATCH", "/api/v1/credentials/{name}", parameters, patch));
    },
  });
}

/** Returns the button that deletes a credential or ends a connection. @param {Schema<"Credential">} credential */
export function removeCredential(credential) {
  const isConnection = credential.type === "connection";
  const effect = isConnection
    ? "Runs the packs' disconnect flows, and revokes the grant if the app has a revocation URL."
    : "Messages that need it will wait.";
  return actionButton(isConnection ? "Disconnect…" : "Remove…", "danger", {
    operation: "remove_credential",
    title: `${isConnection ? "Disconnect from" : "Remove"} ${credential.name}`,
    paragraphs: [effect],
    fields: [isConnection && SKIP_FLOWS, credential.app && BREAK_CONNECTIONS].filter(Boolean),
    command: ({ force }) => `forebay credential delete ${target(credential)}${force ? " --force" : ""}`,
    run: async ({ force }) => {
      await send("DELETE", "/api/v1/credentials/{name}", { ...identify(credential), force: force || undefined });
      return isConnection ? "The tenant is being disconnected." : "The credential is removed.";
    },
  });
}

/** Returns the button that creates a link to the provider's consent page. @param {Schema<"Credential">} credential */
export function authorizeCredential({ name, tenant, type, app }) {
  if (!app && type !== "oauth2" && type !== "connection") return null;
  const variablesField = {
    name: "variables",
    label: "Variables",
    value: app?.variables.map((variable) => `${variable}=`).join(" "),
    hint: "NAME=VALUE for each variable in the app's URLs, if it has any.",
  };
  return actionButton("Connect…", "primary", {
    operation: "create_link",
    title: `Connect ${name}`,
    paragraphs: ["Creates a link to the provider's consent page or the app's form, which works once."],
    label: "Create link",
    fields: [...(app ? [tenantField(null, "Leave empty to authorize the shared credential.")] : []), variablesField],
    command: (values) => `forebay credential authorize ${target({ name, tenant, ...values })} ${values.variables}`,
    run: async (values) => {
      const pairs = values.variables.split(/\s+/).filter(Boolean);
      const variables = Object.fromEntries(pairs.map((pair) => pair.split("=")));
      const owner = identify({ name, tenant, ...values });
      const { url, expires_at, redirect_uri } = await post("/api/v1/credentials/{name}/links", owner, { variables });
      return [
        h("p", null, h("a", { href: url, target: "_blank", rel: "noopener" }, "Open the link"), ", or copy it:"),
        copyable(url),
        h("p", null, "It expires ", time(expires_at), "."),
        redirect_uri && redirectHint(redirect_uri),
      ];
    },
  });
}

/** Returns the button that shows an app's redirect URI and keys. @param {Schema<"Credential">} credential */
export function showApp({ name, app, options }) {
  if (!app) return null;
  const format = (value) => h("code", null, typeof value === "string" ? value : JSON.stringify(value));
  const details = async () =>
    propertyList([
      app.fields.length > 0
        ? ["Fields", app.fields.map(({ name, kind }) => `${name} (${kind})`).join(", ")]
        : ["Redirect URI", app.redirect_uri ? copyable(app.redirect_uri) : hint("Set `intake.public_url` on the host.")],
      ["Webhooks verified with", app.webhooks_verified_with ? format(app.webhooks_verified_with) : hint("No secret")],
      ["Connections", link("Show", "/credentials", { name })],
      ...Object.entries(options).map(([key, value]) => [key, format(value)]),
    ]);
  return button("Details", "plain", () => inspect(`App ${name}`, details));
}
