// Uses Stripe's client and Octokit as the guide to direct calls does, against stand-ins for their APIs.
//
// `tests/e2e/flows/direct_calls.rs` runs this with a host at FOREBAY_URL, its admin token in FOREBAY_ADMIN_TOKEN and an
// application's in FOREBAY_TOKEN. Every URL that a client is given is on loopback.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { registerHooks } from "node:module";
import { buffer } from "node:stream/consumers";
import { gzipSync } from "node:zlib";

import { Octokit } from "@octokit/rest";
import Stripe from "stripe";

// The client's sources name each other as they are called once they are compiled.
registerHooks({
  resolve: (specifier, context, next) =>
    next(context.parentURL?.endsWith(".ts") ? specifier.replace(/\.js$/, ".ts") : specifier, context),
});
const { Forebay } = await import("../../sdk/typescript/client/index.ts");

const { FOREBAY_URL: url, FOREBAY_TOKEN: token, FOREBAY_ADMIN_TOKEN: adminToken } = process.env;
const KEY = "the-customers-own-key";
const FILE = randomBytes(3 << 20);
const requests = [];

/** Both APIs, their hosts for uploads, and a store of files. They differ only in their `host` header. */
const server = createServer(async (request, response) => {
  const body = await buffer(request);
  const { method, headers } = request;
  const { hostname, pathname, searchParams } = new URL(request.url, `http://${headers.host}`);
  requests.push({ line: `${method} ${hostname}${request.url}`, headers, body });
  const json = (value, extra = {}, status = 200) => {
    response.writeHead(status, { "content-type": "application/json", "content-encoding": "gzip", ...extra });
    response.end(gzipSync(typeof value === "string" ? value : JSON.stringify(value)));
  };
  const redirect = (status, location) => response.writeHead(status, { location }).end();
  if (pathname === "/tarball") return response.writeHead(200, { "content-type": "application/x-gzip" }).end(FILE);
  if (headers.authorization !== `Bearer ${KEY}`) return json({ message: "Bad credentials" }, {}, 401);
  switch (`${method} ${pathname}`) {
    case "POST /v1/customers":
      return json({ id: "cus_1", email: new URLSearchParams(body.toString()).get("email") });
    case "GET /v1/customers":
      return json({ object: "list", has_more: !searchParams.has("starting_after"), data: [{ id: "cus_1" }] });
    case "POST /v1/files":
      return json({ id: "file_1", size: body.includes(FILE) ? FILE.length : 0 });
    case "POST /v1/charges":
      return json({ error: { type: "card_error", code: "card_declined" } }, {}, 402);
    case "POST /v1/refunds":
      return response.destroy();
    case "GET /repos/o/r/issues": {
      const page = Number(searchParams.get("page") ?? 1);
      return json([{ number: page }], page < 3 ? { link: `<${api}${pathname}?page=${page + 1}>; rel="next"` } : {});
    }
    case "GET /repos/o/old":
      return redirect(301, `${api}/repos/o/r`);
    case "GET /repos/o/r":
      return json('{"id":9007199254740993}');
    case "GET /repos/o/r/tarball/main":
      return redirect(302, `http://127.0.0.1:${files.address().port}/tarball`);
    case "POST /repos/o/r/releases/1/assets":
      return json({ name: searchParams.get("name"), size: body.equals(FILE) ? FILE.length : 0 }, {}, 201);
    default:
      return json({ message: "Not Found" }, {}, 404);
  }
});
const files = createServer((request, response) => server.emit("request", request, response));
await Promise.all([server, files].map((each) => once(each.listen(0, "127.0.0.1"), "listening")));
const { port } = server.address();
const api = `http://127.0.0.1:${port}`;
const uploads = `http://localhost:${port}`;

async function put(path, body) {
  const headers = { authorization: `Bearer ${adminToken}`, "content-type": "application/json" };
  const response = await fetch(`${url}/api/v1/${path}`, { method: "PUT", headers, body: JSON.stringify(body) });
  assert.ok(response.ok, await response.text());
}

const forebay = new Forebay({ url, token });
await forebay.tenants.create("acme");
await forebay.tenants.create("nobody");
for (const name of ["stripe", "github"]) {
  await put(`credentials/${name}?tenant=acme`, { type: "bearer", token: KEY });
  await put(`destinations/${name}`, { preset: name, url: api, direct_calls: true, redirect_hosts: ["localhost"] });
}
const count = (line) => requests.filter((request) => request.line === line).length;

const host = new URL(url);
const atHost = { host: host.hostname, port: host.port, protocol: "http" };
const httpClient = Stripe.createFetchHttpClient(forebay.fetchFor("acme", "stripe"));
for (const stripe of [
  new Stripe(`direct/acme/stripe/${token}`, atHost),
  new Stripe("unused", { host: "127.0.0.1", port, protocol: "http", httpClient }),
]) {
  const refunds = count("POST 127.0.0.1/v1/refunds");
  assert.equal((await stripe.customers.create({ email: "a+b@example.com" })).email, "a+b@example.com");
  assert.equal((await stripe.customers.list().autoPagingToArray({ limit: 10 })).length, 2);
  const file = { data: FILE, name: "proof.pdf", type: "application/pdf" };
  assert.equal((await stripe.files.create({ purpose: "dispute_evidence", file })).size, FILE.length);
  await assert.rejects(stripe.charges.create({ amount: 1 }), { type: "StripeCardError", code: "card_declined" });
  // By default, this client repeats a request twice after a `409`, a `5xx` or a broken connection.
  await assert.rejects(stripe.refunds.create({ charge: "ch_1" }), { statusCode: 424, code: "outcome_unknown" });
  assert.equal(count("POST 127.0.0.1/v1/refunds"), refunds + 1);
}
await assert.rejects(new Stripe(`direct/nobody/stripe/${token}`, atHost).customers.list(), {
  code: "connection_missing",
});

const baseUrl = `${url}/direct/acme/github`;
for (const [octokit, uploadUrl] of [
  [new Octokit({ baseUrl, auth: token }), `${baseUrl}/${uploads}`],
  [new Octokit({ baseUrl: api, request: { fetch: forebay.fetchFor("acme", "github") } }), uploads],
]) {
  const repo = { owner: "o", repo: "r" };
  const issues = await octokit.paginate(octokit.rest.issues.listForRepo, repo);
  assert.deepEqual(issues, [{ number: 1 }, { number: 2 }, { number: 3 }]);
  assert.equal((await octokit.rest.repos.get({ owner: "o", repo: "old" })).data.id, 9007199254740993n);
  const tarball = await octokit.rest.repos.downloadTarballArchive({ ...repo, ref: "main" });
  assert.ok(FILE.equals(Buffer.from(tarball.data)));
  const headers = { "content-type": "application/zip" };
  const asset = { ...repo, release_id: 1, name: "a b.zip", data: FILE, headers, baseUrl: uploadUrl };
  assert.deepEqual((await octokit.rest.repos.uploadReleaseAsset(asset)).data, { name: "a b.zip", size: FILE.length });
}
assert.equal(count("POST localhost/repos/o/r/releases/1/assets?name=a%20b.zip"), 2);
const unconnected = new Octokit({ baseUrl: `${url}/direct/nobody/github`, auth: token, log: { error() {} } });
await assert.rejects(unconnected.paginate("GET /repos/o/r/issues"), { status: 424 });

assert.equal(await (await forebay.request("acme", "github", "/repos/o/r")).text(), '{"id":9007199254740993}');
await assert.rejects(forebay.request("nobody", "github", "/user"), { name: "ApiError", code: "connection_missing" });

for (const { line, headers, body } of requests) {
  assert.ok(!`${line}${JSON.stringify(headers)}`.includes(token) && !body.includes(token), line);
  assert.equal(headers.authorization, line.endsWith("/tarball") ? undefined : `Bearer ${KEY}`, line);
}
for (const each of [server, files]) each.close().closeAllConnections();
