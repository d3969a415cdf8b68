import assert from "node:assert/strict";

import { blobFromJson, hours } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const API = "https://api.test";
const resultOf = async (host) => (await host.flow(event({}))).result;
const describe = (request) => `${request.method} ${request.url} ${request.text()}`.trim();
const delay = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Like that of a client that is created at the top level of a module. */
const capturedFetch = fetch;

/** Retries and wraps errors as API clients do. */
async function client(path, body) {
  for (let attempt = 0; ; attempt++) {
    try {
      const response = await capturedFetch(API + path, { method: "POST", body });
      if (response.status !== 409) return response;
    } catch (error) {
      if (attempt === 2) throw Object.assign(new Error("connection error"), { detail: error });
    }
    await delay(hours(1));
  }
}

test("fetch resolves with any status, and drops the headers of the connection", async () => {
  const host = new TestHost({
    async run() {
      const headers = { "Content-Length": 99, Host: "other", Connection: "close", "X-Name": " é ", "User-Agent": "me" };
      const response = await fetch(new URL("/a?b#c", API), { method: "patch", headers, body: "ü" });
      const { status, ok, statusText, url, redirected } = response;
      const copy = response.clone();
      const contents = [response.headers.get("X-Id"), await response.json(), await copy.text()];
      return [status, ok, statusText, url, redirected, ...contents];
    },
  });
  host.respond(`${API}/other`, 200).respond(`${API}/a`, 404, { json: [1], headers: { "x-id": 7 } });
  assert.deepEqual(await resultOf(host), [404, false, "Not Found", `${API}/a?b`, false, "7", [1], "[1]"]);
  assert.equal(describe(host.requests[0]), `PATCH ${API}/a?b ü`);
  assert.deepEqual(
    host.requests[0].headers.map(({ name, value }) => `${name}: ${Buffer.from(value).toString("latin1")}`),
    ["x-name: é", "user-agent: me", "content-type: text/plain;charset=UTF-8"],
  );
});

test("a long header is checked like a short one", () => {
  const long = "x".repeat(40);
  for (const end of ["\na", "\ra", "\0", "€"]) assert.throws(() => new Headers({ a: long + end }), TypeError);
  assert.deepEqual([...new Headers({ a: ` ${long}\n`, b: `${long}é` }).values()], [long, `${long}é`]);
});

const HEADERS = [
  undefined,
  null,
  "text",
  { "Content-Type": "application/json", ACCEPT: "*/*", "x-empty": "" },
  { a: "1", B: "2", A: "é", cookie: "c=1", Cookie: "d=2", "set-cookie": "e", "Set-Cookie": "f" },
  { host: "a", Host: "b", "Content-Length": 7, 2: null, 1: undefined, list: [1, 2] },
  { a: " b\t", b: "\r\nc\n", c: "\xa0d\xa0", e: "\x80\t\xff", f: " ", g: "é " },
  ...["a\nb", "a\rb", "a\0", "€", "\ud800", "\ufeffa", Symbol("a")].map((value) => ({ host: value })),
  ...["", "a b", "a:", "é", "\u212a", "__proto__"].map((name) => ({ [name]: "a" })),
  [["b", 1], ["content-type", "a/b"], ["B", 2]],
  [["a"]],
  ["ab"],
  new Map([["a", "1"]]),
  new Headers({ b: "é", a: "1", te: "2" }),
  Object.create({ inherited: "1" }),
];

/** Returns the arguments of calls that take the common path of `fetch`, or narrowly miss it. */
function commonCalls() {
  const methods = [undefined, "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "post"];
  const bodies = [undefined, null, "", "é😀\ud800", 0];
  const signals = [null, {}, new AbortController().signal, AbortSignal.abort("aborted")];
  let reads = 0;
  const counted = { enumerable: true, get: () => `${++reads}` };
  const inits = [
    undefined,
    null,
    ...methods.flatMap((method) => bodies.map((body) => ({ method, body }))),
    ...HEADERS.flatMap((headers) => [{ headers }, { method: "POST", headers, body: "a" }]),
    ...signals.map((signal) => ({ signal })),
    { integrity: "sha256-a" },
    Object.defineProperty({ method: "PUT", headers: Object.defineProperty({}, "a", counted) }, "body", counted),
  ];
  return [...inits.map((init) => [`${API}/a`, init]), [`${API}/é \ud800?a=b#c`], [`${API}/a/../b`]];
}

test("the common path of fetch sends and throws what the general one does", async () => {
  async function trace(toInput) {
    const host = new TestHost({
      async run() {
        const outcomes = [];
        for (const [url, init] of commonCalls()) {
          const read = async (response) => [response.url, await response.text()];
          outcomes.push(await fetch(toInput(url), init).then(read, String));
        }
        return outcomes;
      },
    });
    commonCalls().forEach(() => host.respond("api", 200, { body: "b" }));
    const outcomes = await resultOf(host);
    const headersOf = ({ headers }) => headers.map(({ name, value }) => `${name}: ${value.toHex()}`);
    return [outcomes, host.requests.map((sent) => [sent.method, sent.url, headersOf(sent), sent.body.toHex()])];
  }
  const common = await trace((url) => url);
  // Only a string takes the common path.
  assert.deepEqual(common, await trace((url) => ({ toString: () => url })));
  assert.ok(common[1].length > 50);
});

test("a long body is decoded like a short one", async () => {
  const decode = (bytes, charset) => new Response(bytes, { headers: { "content-type": `a/b; ${charset}` } }).text();
  for (const hex of ["6162", "6100", "c3a9", "e961", "1b2442242a1b2842"]) {
    for (const charset of ["", "charset=utf-8", "charset=latin1", "charset=utf-16le", "charset=iso-2022-jp"]) {
      const short = await decode(Uint8Array.fromHex(`${hex}2020`), charset);
      assert.ok((await decode(Uint8Array.fromHex(`${hex}2020`.repeat(2_000)), charset)) === short.repeat(2_000));
    }
  }
});

test("fetch honours its options", async () => {
  const attempt = (init, status) => {
    const run = () => fetch(API, init).then(({ status, body }) => [status, body], (error) => error.name);
    return resultOf(new TestHost({ run }).respond("api", status, { body: "" }));
  };
  assert.deepEqual(await attempt({ redirect: "manual", method: "HEAD" }, 302), [302, null]);
  assert.deepEqual(await attempt({ redirect: "error" }, 304), [304, null]);
  assert.equal(await attempt({ redirect: "error" }, 302), "TypeError");
  assert.equal(await attempt({ method: "POST", body: { a: 1 } }, 200), "TypeError");
  await assert.rejects(fetch(API), /only in a flow/);
});

test("a failed step is the cause of a TypeError, and stays permanent when it is wrapped", async () => {
  const run = () => fetch(API).catch((error) => [error.name, error.message, error.cause.code]);
  const caught = await resultOf(new TestHost({ run }).respond("api", "failed"));
  assert.deepEqual(caught, ["TypeError", "fetch failed", "failed"]);
  const host = new TestHost({ run: () => client("/a") });
  for (let attempt = 0; attempt < 3; attempt++) host.respond("api", "refused");
  await assert.rejects(resultOf(host), { class: "rejected" });
});

test("a stored body is passed on without being read", async () => {
  const put = (body) => fetch(`${API}/copy`, { method: "PUT", body });
  const host = new TestHost({
    async run(ctx) {
      const response = await fetch(`${API}/file`, { forebay: { store: true } });
      await put(response.clone().body);
      const blob = await response.blob();
      await put(new Blob(["<", blob.slice(2, -2), ">"]));
      const form = new FormData();
      form.append("file", new File([blob], "a.txt"));
      await ctx.destination("api").post("", { body: form });
      const stored = await ctx.destination("api").get("", { store: true });
      const blobs = [new File(["é", blob.slice(8)], "b"), stored.blob];
      return [JSON.stringify(blobs).match(/blob_/g).length, await ctx.call("child", blobs), stored.json()];
    },
    flows: { child: (ctx) => Promise.all(ctx.event.json().map((json) => blobFromJson(json).text())) },
  });
  host.respond(`${API}/file`, 200, { body: "0123456789" }).respond("api", 200).respond("api", 200);
  host.respond("api", 200).respond("api", 200, { json: [5] });
  assert.deepEqual(await resultOf(host), [2, ["é89", "[5]"], [5]]);
  const [, whole, slice, multipart] = host.requests;
  assert.deepEqual([whole.text(), slice.text()], ["0123456789", "<234567>"]);
  const headers = { "content-type": multipart.header("content-type") };
  const file = (await new Response(multipart.body, { headers }).formData()).get("file");
  assert.deepEqual([file.name, await file.text()], ["a.txt", "0123456789"]);
});

test("a large response is read in chunks, and a streamed request is buffered", async () => {
  const host = new TestHost({
    async run() {
      const { body } = await fetch(API);
      async function* sizes() {
        for await (const chunk of body) yield `${chunk.length};`;
      }
      await fetch(API, { method: "POST", body: sizes(), duplex: "half" });
    },
  });
  await resultOf(host.respond("api", 200, { body: new Uint8Array(2 ** 21 + 5) }).respond("api", 204));
  assert.equal(host.requests[1].text(), "1048576;1048576;5;");
});

test("a flow's limits are renewed while it reads a long stream of events", async () => {
  const host = new TestHost({
    async run() {
      const timeout = setTimeout(assert.fail, 10);
      const sizes = [];
      for await (const chunk of (await fetch(API)).body) sizes.push(chunk.length);
      clearTimeout(timeout);
      return sizes;
    },
  });
  host.respond("api", 200, { body: "x".repeat(70_000), headers: { "content-type": "text/event-stream" }, delayMs: 5 });
  assert.deepEqual([await resultOf(host), host.runs[0].steps.length], [[32_768, 32_768, 4_464], 3]);
});

test("fetch names its stream in an option, also that of a Request", async () => {
  const host = new TestHost({
    async run() {
      await fetch(API, { forebay: { stream: "first" } });
      await fetch(new Request(API, { forebay: { stream: "second" } }));
    },
  });
  await host.respond(API, 200).respond(API, 200).flow(event({}));
  assert.deepEqual(host.requests.map(({ stream }) => stream), ["first", "second"]);
});
