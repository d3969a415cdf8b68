// An OAuth2 server with short-lived access tokens and rotating refresh tokens, and an API that requires them.
// oidc-provider revokes a grant if one of its refresh tokens is used twice.

import { createServer } from "node:http";
import { createRequire } from "node:module";
import { json } from "node:stream/consumers";

// Unlike a static import, this also searches NODE_PATH.
const { default: Provider } = await import(createRequire(import.meta.url).resolve("oidc-provider"));

const [issuer, redirectUri] = process.argv.slice(2);
const provider = new Provider(issuer, {
  clients: [{
    client_id: "forebay",
    client_secret: "the client/secret+1",
    redirect_uris: [redirectUri],
    grant_types: ["authorization_code", "refresh_token", "client_credentials"],
  }],
  features: { clientCredentials: { enabled: true }, devInteractions: { enabled: false } },
  pkce: { required: () => true },
  rotateRefreshToken: true,
  ttl: { AccessToken: 2 },
});

const stats = { authorization_code: 0, refresh_token: 0, client_credentials: 0, errors: 0, revoked: 0, calls: 0 };
provider.on("grant.success", (context) => stats[context.oidc.params.grant_type]++);
provider.on("grant.error", () => stats.errors++);
provider.on("grant.revoked", () => stats.revoked++);
let grant;

const routes = {
  async stats(_, response) {
    response.end(JSON.stringify(stats));
  },
  async api(request, response) {
    const token = request.headers.authorization?.replace("Bearer ", "") ?? "none";
    if ((await provider.AccessToken.find(token)) ?? (await provider.ClientCredentials.find(token))) stats.calls++;
    else response.statusCode = 401;
    response.end();
  },
  // The user logs in and consents.
  async interaction(request, response) {
    grant = new provider.Grant({ accountId: "ada", clientId: "forebay" });
    grant.addOIDCScope("openid offline_access");
    const result = { login: { accountId: "ada" }, consent: { grantId: await grant.save() } };
    await provider.interactionFinished(request, response, result);
  },
  // The user withdraws consent.
  async withdraw(_, response) {
    await grant.destroy();
    response.end();
  },
  // A browser follows the posted URL through all redirects.
  async browse(request, response) {
    const cookies = [];
    for (let url = await json(request); url; ) {
      const page = await fetch(new URL(url, issuer), { redirect: "manual", headers: { cookie: cookies.join("; ") } });
      cookies.unshift(...page.headers.getSetCookie().map((cookie) => cookie.split(";")[0]));
      url = page.headers.get("location");
      response.statusCode = page.status;
    }
    response.end();
  },
};

const { hostname, port } = new URL(issuer);
const oauth = provider.callback();
createServer((request, response) => (routes[request.url.split("/")[1]] ?? oauth)(request, response))
  .listen(port, hostname);
