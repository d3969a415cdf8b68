import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import https from "node:https";
import { Readable } from "node:stream";

import { TestHost, event, test } from "../harness.js";

const API = "https://api.test";
const resultOf = async (host) => (await host.flow(event({}))).result;

async function read(request) {
  const [response] = await once(request, "response");
  return [response.statusCode, response.headers["x-id"], Buffer.concat(await response.toArray()).toString()];
}

test("a request of node:https is a step", async () => {
  const host = new TestHost({
    run() {
      const options = { host: "api.test", port: 443, path: "/a?b", method: "put", auth: "u:p", headers: { "X-N": [1, 2] } };
      return read(Readable.from(["é", Buffer.from("!")]).pipe(https.request(options)));
    },
  });
  host.respond(`${API}/a`, 404, { body: "ü", headers: { "x-id": 7 } });
  assert.deepEqual(await resultOf(host), [404, "7", "ü"]);
  const [request] = host.requests;
  assert.deepEqual([request.method, request.path, request.text()], ["PUT", "/a?b", "é!"]);
  assert.deepEqual([request.header("authorization"), request.header("x-n")], ["Basic dTpw", "1, 2"]);
});

test("the events of a request come in the order of Node.js, and a redirect is not followed", async () => {
  const host = new TestHost({
    async run() {
      const events = [];
      const request = https.get(new URL(`${API}/a`), (response) => {
        events.push(response.statusCode);
        response.setEncoding("utf8").on("data", (text) => events.push(text));
        response.on("end", () => events.push("end"));
      });
      for (const name of ["socket", "finish"]) request.on(name, () => events.push(name));
      await once(request, "close");
      return events;
    },
  });
  host.respond(`${API}/a`, 302, { body: "moved", headers: { location: "/b" } });
  assert.deepEqual(await resultOf(host), ["socket", "finish", 302, "moved", "end"]);
});

test("a request that is destroyed or aborted before it ends is not sent", async () => {
  const codeOf = async (request) => (await once(request, "error"))[0].code;
  const host = new TestHost({
    run: () =>
      Promise.all([
        codeOf(https.request(API).destroy()),
        codeOf(https.get(API, { signal: AbortSignal.abort() })),
        codeOf(https.request(API, { timeout: 5 }).on("timeout", function () { this.abort(); })),
      ]),
  });
  assert.deepEqual(await resultOf(host), ["ECONNRESET", "ABORT_ERR", "ECONNRESET"]);
  assert.equal(host.requests.length, 0);
});

test("what the host cannot honour throws", () => {
  assert.throws(() => https.request(API, { agent: new https.Agent({ cert: "pem" }) }), /`cert` is not available/);
  assert.throws(() => https.request({ host: "api.test", path: "@other.test/" }), /must start with a slash/);
  assert.throws(() => https.request(API, { headers: { a: "b\r\nc: d" } }), { code: "ERR_INVALID_CHAR" });
  assert.throws(() => http.request(API), { code: "ERR_INVALID_PROTOCOL" });
  assert.throws(() => http.createServer(), /a pack can only make requests/);
  assert.equal(http.STATUS_CODES[404], "Not Found");
});

test("`WebSocket` exists, and throws when it is used", () => {
  assert.equal(typeof WebSocket, "function");
  assert.throws(() => new WebSocket("wss://api.test"), /WebSocket is not available in a pack/);
});
