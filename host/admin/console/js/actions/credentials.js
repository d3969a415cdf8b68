// Buttons that create, change and delete credentials and apps. An *app* is a shared credential to which tenants
// connect: an OAuth2 client, or a form in which a customer enters a key.

import { post, send } from "../api.js";
import { button, copyable, hint, propertyList } from "../components.js";
import { inspect } from "../dialog.js";
import { h } from "../dom.js";
import { NAME_FIELD, changes, tenantField } from "../fields.js";
import { ownTenant } from "../session.js";
import { actionButton, saveIfChanged } from "./common.js";
import { linkMessage, parseVariables, variablesField } from "./connections.js";

const TYPES = [
  ["bearer", "Bearer token"],
  ["basic", "Basic authentication"],
  ["api_key", "API key"],
  ["oauth2", "OAuth2"],
  ["aws_sigv4", "AWS access key"],
  ["template", "Template or client certificate"],
];
const APP_TYPES = [
  ["oauth2", "OAuth2: customers give their consent"],
  ["form", "Form: customers enter a key"],
];

const FROM_HOST_NAME = "Leave empty to take it from the destination's host name.";

/** @type {Fields<"PUT", "/api/v1/credentials/{name}">} */
const APP_FIELDS = [
  {
    name: "return_urls",
    label: "Return URLs",
    type: "list",
    hint: "Where an app's links may send the browser.",
    when: () => !ownTenant(),
  },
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
  // Types share some fields, and each must appear once. Reversing twice keeps its last occurrence.
  ...[...new Set(Object.values(FIELDS_BY_TYPE).flat().reverse())].reverse().map((field) => ({
    ...field,
    when: (values) => FIELDS_BY_TYPE[values.type].includes(field) && (field.when?.(values) ?? true),
  })),
];

/** Whether a tenant may set a field in an operator's credential. Others could send its secrets elsewhere. */
const isRotatable = (field) =>
  field.type === "password" || ["username", "access_key_id", "secrets", "certificate"].includes(field.name);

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
/**
 * Each tenant's connection holds the tokens or the key that its customer has given for the app. Deleting the app, or
 * changing it so that those no longer fit, makes the customers connect again, so the host wants `force` for it.
 */
const BREAK_CONNECTIONS = {
  name: "force",
  label: "If connections would stop working",
  options: [
    ["", "Refuse"],
    ["true", "Proceed"],
  ],
};

/** Replacing is the only way to change a credential's type, or to take over one that its tenant has defined. */
const REPLACE_EXISTING = {
  name: "replace",
  label: "If a credential or app has this name and owner",
  options: [
    ["", "Refuse"],
    ["true", "Replace it"],
  ],
  advanced: true,
};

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
  const next = !app && state === "needs_authorization" ? " Select “Authorize” next." : "";
  const redirect = app?.redirect_uri ? redirectHint(app.redirect_uri) : null;
  return [h("p", null, `${app ? "App" : "Credential"} ${name} is saved.${next}`), redirect];
}

const redirectHint = (uri) => [h("p", null, "Register this redirect URI with the provider:"), copyable(uri)];

/** Returns the button that creates or replaces a credential. */
export function createCredential(tenant) {
  const owner = tenantField(tenant, "Leave empty for a shared credential.");
  return createButton("credential", [NAME_FIELD, owner, { name: "type", label: "Type", options: TYPES }]);
}

/** Returns the button that creates or replaces an app. */
export function createApp() {
  // All tenants share an app, so a token that is limited to one tenant cannot create one.
  return ownTenant() ? null : createButton("app", [NAME_FIELD, { name: "type", label: "Type", options: APP_TYPES }]);
}

function createButton(noun, fields) {
  return actionButton(`New ${noun}…`, "create", {
    operation: "set_credential",
    title: `New ${noun}`,
    label: "Save",
    fields: [...fields, ...SPEC_FIELDS, OTHER_KEYS, REPLACE_EXISTING],
    run: async (values) => {
      // `keysOf` leaves out empty fields, but Basic authentication needs a `password` even if it is empty.
      const spec = { type: values.type, password: values.password, ...keysOf(SPEC_FIELDS, values) };
      const parameters = { ...identify(values), create_only: !values.replace };
      return savedMessage(await send("PUT", "/api/v1/credentials/{name}", parameters, spec));
    },
  });
}

/** Returns the button that changes some keys, such as the secret. @param {Schema<"Credential">} credential */
export function changeCredential(credential) {
  const { name, type, app, options, by_operator } = credential;
  // The tenant could read what an operator patches into its own credential.
  if (!by_operator && !ownTenant()) return null;
  // `options` has the keys that cannot hold a secret. The API never returns the others, so their fields start empty.
  const values = app ? options : {};
  if (!type || !(type in FIELDS_BY_TYPE)) return null;
  const onlyRotates = by_operator && ownTenant();
  const fields = FIELDS_BY_TYPE[type]
    .filter((field) => !onlyRotates || isRotatable(field))
    .map((field) => ({ ...field, required: false, value: values[field.name] }));
  return actionButton("Edit…", "primary", {
    operation: "patch_credential",
    title: `Edit ${name}`,
    paragraphs: ["Fields that you do not change keep their values. To rotate the secret, enter only that."],
    command: app ? `forebay app set ${name}` : `forebay credential set ${target(credential)}`,
    label: "Save",
    fields: [
      ...fields,
      ...(type === "oauth2" && !onlyRotates ? [OTHER_KEYS] : []),
      ...(app ? [{ ...BREAK_CONNECTIONS, advanced: true }] : []),
    ],
    run: (values) =>
      saveIfChanged(keysOf(fields, values), async (patch) => {
        // A session token is valid only with the key that it was issued for.
        if (patch.secret_access_key) patch.session_token ??= null;
        const parameters = { ...identify(credential), force: values.force || undefined };
        return savedMessage(await send("PATCH", "/api/v1/credentials/{name}", parameters, patch));
      }),
  });
}

/** Returns the button that deletes a credential or an app. @param {Schema<"Credential">} credential */
export function removeCredential(credential) {
  const { name, app, by_operator } = credential;
  if (by_operator && ownTenant()) return null;
  const command = app ? `forebay app delete ${name}` : `forebay credential delete ${target(credential)}`;
  return actionButton("Remove…", "danger", {
    operation: "remove_credential",
    title: `Remove ${name}`,
    paragraphs: ["Messages that need it will wait."],
    fields: app ? [BREAK_CONNECTIONS] : [],
    command: ({ force }) => `${command}${force ? " --force" : ""}`,
    run: async ({ force }) => {
      await send("DELETE", "/api/v1/credentials/{name}", { ...identify(credential), force: force || undefined });
      return `The ${app ? "app" : "credential"} is removed.`;
    },
  });
}

/** Returns the button that creates a link to the provider's consent page. @param {Schema<"Credential">} credential */
export function authorizeCredential(credential) {
  if (credential.type !== "oauth2") return null;
  return actionButton("Authorize…", "primary", {
    operation: "create_credential_link",
    title: `Authorize ${credential.name}`,
    paragraphs: ["Creates a link to the provider's consent page, which works once."],
    label: "Create link",
    fields: [variablesField()],
    command: ({ variables }) => `forebay credential authorize ${target(credential)} ${variables}`,
    run: async ({ variables }) => {
      const request = { origin: "*", variables: parseVariables(variables) };
      const link = await post("/api/v1/credentials/{name}/links", identify(credential), request);
      return [linkMessage(link), link.redirect_uri && redirectHint(link.redirect_uri)];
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
        : [
            "Redirect URI",
            app.redirect_uri ? copyable(app.redirect_uri) : hint("Set `intake.public_url` on the host."),
          ],
      ["Webhooks verified with", app.webhooks_verified_with ? format(app.webhooks_verified_with) : hint("No secret")],
      ...Object.entries(options).map(([key, value]) => [key, format(value)]),
    ]);
  return button("Details", "plain", () => inspect(`App ${name}`, details));
}
