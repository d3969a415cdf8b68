import assert from "node:assert/strict";
import { test } from "node:test";

import { Forebay } from "forebay-sdk/client";

import { error, scripted } from "./server.js";

const relayed = (status) => (response) => response.writeHead(status, { "forebay-relayed": "true" }).end("{}");

test("a direct call returns the provider's errors, throws the host's, and is never retried", async (t) => {
  const limited = error(429, "rate_limited", { "forebay-error": "rate_limited", "retry-after": "7" });
  const gateway = (response) => response.writeHead(502).end("<html>");
  const hangUp = (response) => response.destroy();
  const { forebay, lines } = await scripted(t, [relayed(503), limited, gateway, hangUp]);
  const post = () => forebay.request("acme", "slack", "/a%2Fb?q=1", { method: "POST", body: "1", connection: "work" });
  assert.equal((await post()).status, 503);
  await assert.rejects(post, { name: "ApiError", code: "rate_limited", retryAfterMs: 7_000 });
  await assert.rejects(post, { name: "ApiError", code: "unexpected_response" });
  await assert.rejects(post, { name: "UnreachableError" });
  assert.deepEqual(lines(), Array(4).fill("POST /direct/acme/slack@work/a%2Fb?q=1"));
});

test("a path cannot take the token to another tenant or to the admin API", async (t) => {
  const { forebay, lines } = await scripted(t, []);
  for (const path of ["/../../bob/slack/x", "/%2e%2e/slack@other/x", "/..\\..\\..\\api/v1/tenants", "@other/x"]) {
    await assert.rejects(forebay.request("acme", "slack", path), TypeError, path);
  }
  await assert.rejects(forebay.request("..", "slack", "/x"), TypeError);
  assert.deepEqual(lines(), []);
});

test("the fetch for a vendor's client sends every URL to the host, with the host's token", async (t) => {
  const { url, lines, requests } = await scripted(t, [relayed(200), relayed(200), error(424, "connection_missing")]);
  const fetch = new Forebay({ url, token: "secret" }).fetchFor("acme", "github");
  await fetch(new Request("https://up.example/a?b=1", { method: "PUT", body: "2", headers: { authorization: "x" } }));
  await fetch("http://internal.example/direct/acme/github/https://api.example/?page=2", { redirect: "manual" });
  assert.equal((await fetch(new URL("https://api.example/../.."))).status, 424);
  assert.deepEqual(lines(), [
    "PUT /direct/acme/github/https://up.example/a?b=1",
    "GET /direct/acme/github/https://api.example/?page=2",
    "GET /direct/acme/github/https://api.example/",
  ]);
  assert.deepEqual([requests[0].body, requests[0].headers.authorization], [2, "Bearer secret"]);
  assert.equal(requests[1].headers["forebay-redirect"], "manual");
});

test("the host's error has its code even without a body", async (t) => {
  const headers = { "forebay-error": "connection_missing", "content-length": "100" };
  const breakOff = (response) => response.writeHead(424, headers).write("{", () => response.socket.end());
  const { forebay } = await scripted(t, [error(424, "connection_missing", headers), breakOff]);
  for (const method of ["HEAD", "GET"]) {
    const call = forebay.request("acme", "slack", "/x", { method });
    await assert.rejects(call, { name: "ApiError", status: 424, code: "connection_missing" });
  }
});

test("only the start of a URL's path marks it as a link through the host", async (t) => {
  const { url, lines } = await scripted(t, Array(4).fill(relayed(200)));
  const fetch = new Forebay({ url: `${url}/admin` }).fetchFor("acme", "drive");
  // A user has chosen the name of this file.
  const file = "https://api.example/files/direct/acme/drive/folders/1";
  await fetch(file, { method: "DELETE" });
  await fetch(`${url}/admin/direct/acme/drive/${file}`);
  // These come from a host that does not know its public URL.
  await fetch(`http://internal.example/admin/direct/acme/drive/${file}`);
  await fetch(`http://internal.example/direct/acme/drive/${file}`);
  const expected = ["DELETE", "GET", "GET", "GET"].map((method) => `${method} /admin/direct/acme/drive/${file}`);
  assert.deepEqual(lines(), expected);
});

test("the fetch for a vendor's client sends a body with the options that forbid a stream", async (t) => {
  for (const options of [{ keepalive: true }, { mode: "no-cors" }]) {
    await t.test(JSON.stringify(options), async (t) => {
      const { url, lines, requests } = await scripted(t, [relayed(200), relayed(200)]);
      const fetch = new Forebay({ url, token: "secret" }).fetchFor("acme", "github");
      const post = { method: "POST", body: "2", headers: { accept: "text/x" }, redirect: "manual" };
      await fetch(new Request("https://api.example/a", { ...post, ...options }));
      await fetch(new Request("https://api.example/a", post), options);
      const aborted = new Request("https://api.example/a", { ...post, ...options, signal: AbortSignal.abort() });
      await assert.rejects(fetch(aborted), { name: "AbortError" });
      assert.deepEqual(lines(), Array(2).fill("POST /direct/acme/github/https://api.example/a"));
      for (const { body, headers } of requests) {
        const sent = [body, headers.accept, headers.authorization, headers["forebay-redirect"]];
        assert.deepEqual(sent, [2, "text/x", "Bearer secret", "manual"]);
      }
    });
  }
});
