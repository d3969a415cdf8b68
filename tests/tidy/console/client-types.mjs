// Generates the routes and types of `forebay-sdk/client` from the API's description.
//
// It fails if the checked-in file differs, or with UPDATE_EXPECT=1 replaces it. It is here, and not in the SDK, because
// the generator needs an older TypeScript.

import { readFileSync, writeFileSync } from "node:fs";
import openapiTS, { astToString } from "openapi-typescript";

const DOCUMENT = new URL("../../../docs/reference/openapi.json", import.meta.url);
const OUTPUT = new URL("../../../sdk/typescript/client/api.ts", import.meta.url);

/** The client retries all of them, so each must be idempotent or take an idempotency key. */
const OPERATIONS = [
  "set_tenant",
  "delete_tenant",
  "list_connections",
  "show_connection",
  "create_connection_link",
  "set_connection",
  "remove_connection",
  "start_run",
  "show_run",
  "follow_run",
  "create_run_token",
  "list_runs",
  "cancel_run",
  "resolve_run",
  "send_signal",
  "send_messages",
  "list_schedules",
  "patch_schedule",
];

const document = JSON.parse(readFileSync(DOCUMENT, "utf8"));
const paths = {};
const routes = [];
const codes = new Set();
for (const [path, methods] of Object.entries(document.paths)) {
  for (const [method, { operationId, parameters, requestBody, responses }] of Object.entries(methods)) {
    if (!OPERATIONS.includes(operationId)) continue;
    const successes = {};
    for (const [status, { content, description }] of Object.entries(responses)) {
      if (status.startsWith("2")) successes[status] = { content };
      for (const [, code] of description.matchAll(/^- `(\w+)`: /gm)) codes.add(code);
    }
    paths[path] = { ...paths[path], [method]: { operationId, parameters, requestBody, responses: successes } };
    routes.push(`  ${operationId}: ["${method.toUpperCase()}", "${path}"],\n`);
  }
}
if (routes.length !== OPERATIONS.length) throw new Error("the API no longer has all operations of the client");

const schemas = {};
function addSchemas(value) {
  for (const [, name] of JSON.stringify(value).matchAll(/"#\/components\/schemas\/(\w+)"/g)) {
    if (name in schemas) continue;
    schemas[name] = document.components.schemas[name];
    addSchemas(schemas[name]);
  }
}
addSchemas([paths, document.webhooks]);

const { openapi, info } = document;
const nodes = await openapiTS({ openapi, info, paths, components: { schemas } }, { alphabetize: true });
const types = astToString(nodes.filter((node) => ["components", "operations"].includes(node.name?.text)));
const text = `// Generated from docs/reference/openapi.json. CONTRIBUTING.md says how to regenerate it.

export const ROUTES = {
${routes.join("")}} as const;

/** The error codes of the client's operations. */
export type ErrorCode =${Array.from(codes, (code) => `\n  | "${code}"`).sort().join("")};

${types.replaceAll("@description ", "")}`;

if (process.env.UPDATE_EXPECT) {
  writeFileSync(OUTPUT, text);
} else if (readFileSync(OUTPUT, "utf8") !== text) {
  console.error("sdk/typescript/client/api.ts is stale: run `UPDATE_EXPECT=1 npm test` in tests/tidy/console");
  process.exitCode = 1;
}
