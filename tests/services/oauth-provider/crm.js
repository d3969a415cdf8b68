// A small CRM for guest-examples/crm-app: oidc-provider with its own login and consent pages, an API that accepts only
// its tokens, and one webhook URL for all accounts. Any password works, and `ada@initech` belongs to the account
// `initech`. The paths below /control stand in for the CRM's users and its developer portal.
//
//   node crm.js [ISSUER [FOREBAY_PUBLIC_URL]]

import { createHmac } from "node:crypto";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { json } from "node:stream/consumers";

// Unlike a static import, this also searches NODE_PATH.
const { default: Provider } = await import(createRequire(import.meta.url).resolve("oidc-provider"));

const [issuer = "http://127.0.0.1:9400", forebay = "http://127.0.0.1:8080"] = process.argv.slice(2);
const provider = new Provider(issuer, {
  clients: [{
    client_id: "crm-app",
    client_secret: "first-client-secret",
    redirect_uris: [`${forebay}/connect/crm/callback`],
    grant_types: ["authorization_code", "refresh_token"],
  }],
  features: { revocation: { enabled: true } },
  pkce: { required: () => true },
  rotateRefreshToken: true,
});
const client = await provider.Client.find("crm-app");

const counts = { authorization_code: 0, refresh_token: 0, errors: 0, revoked: 0, foreign_contacts: 0 };
provider.on("grant.success", (context) => counts[context.oidc.params.grant_type]++);
provider.on("grant.error", () => counts.errors++);
provider.on("grant.revoked", () => counts.revoked++);
const accessTokens = [];
provider.on("access_token.saved", (token) => accessTokens.push(token));

const accountOf = (token) => token.accountId.split("@").at(-1);
const contacts = [];
const subscriptions = new Map();

/** Each handler returns the response's body, or nothing for a 404. */
const api = {
  "GET me": ({ account, user }) => ({ account, user }),
  "GET contacts": ({ account, id }) => findContact(account, id),
  "PATCH contacts": ({ account, user, id, body }) => {
    const contact = findContact(account, id);
    return contact && Object.assign(contact, { company: body.company, changed_by: user });
  },
  "PUT subscription": ({ account, body }) => subscriptions.set(account, body.events) && body,
  "DELETE subscription": ({ account }) => (subscriptions.delete(account) ? {} : undefined),
};

function findContact(account, id) {
  if (contacts[id]?.account === account) return contacts[id];
  counts.foreign_contacts++;
}

const control = {
  "GET state": () => ({ contacts, subscriptions: Object.fromEntries(subscriptions), counts }),
  // Creates a contact in each of the listed accounts, and reports them all in one signed request.
  "POST batch": async ({ body: accounts }) => {
    const events = accounts.map((account) => {
      const id = contacts.length;
      contacts.push({ id, account, email: `buyer@customer-${id}.example` });
      return { id: `event-${id}`, type: "contact.created", account, contact: id };
    });
    const [body, time] = [JSON.stringify({ events }), Math.floor(Date.now() / 1000)];
    const signature = createHmac("sha256", client.clientSecret).update(`${time}.${body}`).digest("hex");
    const headers = { "content-type": "application/json", "x-crm-time": time, "x-crm-signature": signature };
    const response = await fetch(`${forebay}/in/crm-events`, { method: "POST", headers, body });
    return { status: response.status, body: await response.text() };
  },
  // Replaces the client secret. The old one stops working at once.
  "POST secret": ({ body }) => (client.clientSecret = body) && {},
  // Ends all access tokens early, so that their holders have to refresh them.
  "POST expire": () => Promise.all(accessTokens.map((token) => token.destroy())),
  // The account's users withdraw their consent.
  "POST withdraw": async ({ body: account }) => {
    const tokens = accessTokens.filter((token) => accountOf(token) === account);
    for (const token of tokens) await (await provider.Grant.find(token.grantId))?.destroy();
    return {};
  },
};

async function handle(request, handlers, caller) {
  const [, , name, id] = request.url.split("/");
  const body = await json(request).catch(() => undefined);
  const result = await handlers[`${request.method} ${name}`]?.({ ...caller, id, body });
  return result ? [200, result] : [404, { error: "not_found" }];
}

async function handleApi(request) {
  const token = await provider.AccessToken.find(request.headers.authorization?.replace("Bearer ", "") ?? "none");
  if (!token || !(await provider.Grant.find(token.grantId))) return [401, { error: "invalid_token" }];
  return handle(request, api, { user: token.accountId, account: accountOf(token) });
}

const routes = { api: handleApi, control: (request) => handle(request, control) };
const oauth = provider.callback();
const { hostname, port } = new URL(issuer);
createServer(async (request, response) => {
  // The login page would otherwise load a font from the internet.
  response.setHeader("content-security-policy", "style-src 'unsafe-inline'");
  const route = routes[request.url.split("/")[1]];
  if (!route) return oauth(request, response);
  const [status, body] = await route(request).catch((error) => [500, { error: String(error) }]);
  response.writeHead(status, { "content-type": "application/json" }).end(`${JSON.stringify(body)}\n`);
}).listen(port, hostname);
