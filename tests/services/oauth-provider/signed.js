// Endpoints that accept JWTs, which `jose` and `oidc-provider` verify, and an API that says whom a token belongs to.
// The endpoints under /github follow GitHub's documentation for apps. Its user has the installations 1 to 150.

import { createPublicKey, generateKeyPairSync } from "node:crypto";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { text } from "node:stream/consumers";

const load = (name) => import(createRequire(import.meta.url).resolve(name));
const [{ default: Provider }, { decodeProtectedHeader, jwtVerify }] = await Promise.all(
  ["oidc-provider", "jose"].map(load),
);

const issuer = process.argv[2];
const generate = (type, options) => generateKeyPairSync(type, options).privateKey;
const keys = {
  RS: generate("rsa", { modulusLength: 2048 }),
  ES256: generate("ec", { namedCurve: "P-256" }),
  ES384: generate("ec", { namedCurve: "P-384" }),
  EdDSA: generate("ed25519"),
};
const pem = (name, type) => keys[name].export({ type, format: "pem" });
const verify = (jwt, options) =>
  jwtVerify(jwt, createPublicKey(keys[decodeProtectedHeader(jwt).alg] ?? keys.RS), { maxTokenAge: "5m", ...options });

const provider = new Provider(issuer, {
  clients: [{
    client_id: "forebay",
    token_endpoint_auth_method: "private_key_jwt",
    jwks: { keys: [keys.RS, keys.ES256].map((key) => createPublicKey(key).export({ format: "jwk" })) },
    grant_types: ["client_credentials"],
    redirect_uris: [],
    response_types: [],
  }],
  features: { clientCredentials: { enabled: true }, devInteractions: { enabled: false } },
});

const owners = new Map();
const issue = (owner) => {
  const token = `a-token-with-the-number-${owners.size}`;
  owners.set(token, owner);
  return token;
};

// Each returns the response's body, and throws to refuse the request.
const routes = {
  "/keys": () => ({
    pkcs1: pem("RS", "pkcs1"),
    pkcs8: pem("RS", "pkcs8"),
    sec1: pem("ES256", "sec1"),
    p384: pem("ES384", "pkcs8"),
    ed25519: pem("EdDSA", "pkcs8"),
  }),
  "/api": async ({ bearer }) => owners.get(bearer) ?? (await provider.ClientCredentials.find(bearer)).clientId,
  async "/assertion"({ form }) {
    if (form.get("grant_type") !== "urn:ietf:params:oauth:grant-type:jwt-bearer") throw new Error("grant type");
    const { payload, protectedHeader } = await verify(form.get("assertion"), { requiredClaims: ["exp", "jti"] });
    const { iat, exp, jti, ...claims } = payload;
    return { access_token: issue({ ...protectedHeader, ...claims, seconds: exp - iat }), expires_in: 3600 };
  },
  "/github/token": ({ form }) => (form.get("code") === "the-code" ? { access_token: "user" } : { error: "bad_code" }),
  "/github/user/installations"({ bearer, query }) {
    if (bearer !== "user") throw new Error("not the user");
    const all = Array.from({ length: 150 }, (_, index) => ({ id: index + 1, target_type: "User", account: { id: 7 } }));
    const [size, page] = [Math.min(query.get("per_page") ?? 30, 100), query.get("page") ?? 1];
    return { total_count: all.length, installations: all.slice((page - 1) * size, page * size) };
  },
  async "/github/user"({ bearer }) {
    if (bearer !== "user") throw new Error("not the user");
    return { id: 7 };
  },
  async "/github/app/installations/ID/access_tokens"({ bearer, id, request }) {
    const { payload } = await verify(bearer, { algorithms: ["RS256"], issuer: "forebay", requiredClaims: ["exp"] });
    if (request.method !== "POST" || !request.headers["user-agent"]) throw new Error("malformed");
    if (payload.exp > Date.now() / 1000 + 600) throw new Error("expires too late");
    return { token: issue(`installation ${id}`), expires_at: new Date(Date.now() + 3_600_000).toISOString() };
  },
};

const { hostname, port } = new URL(issuer);
const oauth = provider.callback();
createServer(async (request, response) => {
  const { pathname, searchParams: query } = new URL(request.url, issuer);
  const route = routes[pathname.replace(/\d+/, "ID")];
  if (!route) return oauth(request, response);
  const [bearer, id] = [request.headers.authorization?.replace("Bearer ", ""), pathname.match(/\d+/)?.[0]];
  try {
    response.end(JSON.stringify(await route({ request, query, bearer, id, form: new URLSearchParams(await text(request)) })));
  } catch (error) {
    response.writeHead(401).end(JSON.stringify({ error: error.code ?? "refused" }));
  }
}).listen(port, hostname);
