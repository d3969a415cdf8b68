import assert from "node:assert/strict";

import { parseJson, stringifyJson } from "forebay-sdk";

import { TestHost, event, test } from "../harness.js";

const ID = 8202522731445525542n;

async function send(options, path = "") {
  const host = new TestHost({ run: (ctx) => ctx.destination("api").post(path, options) }).respond("api", 200);
  await host.flow(event({}));
  return host.requests[0];
}

test("large integers are exact wherever the SDK handles JSON", async () => {
  const host = new TestHost({
    async run(ctx) {
      const { id } = ctx.event.json();
      const response = await ctx.destination("api").patch(`/orders/${id}`, { json: { id }, query: { id } });
      ctx.setState([id]);
      const signal = await ctx.waitFor("paid", id);
      const fetched = await (await fetch("https://api.test")).json();
      return [response.json(), ctx.state(), signal.json(), fetched, await ctx.call("child", id, { sourceKey: id })];
    },
    flows: { child: (ctx) => ctx.event.json() },
  });
  host.respond("api", 200, { body: `-${ID}` }).respond("api", 200, { json: ID });
  const { result } = await host.signal("paid", `${ID}`, { json: ID }).flow(event({ body: `{"id":${ID}}` }));
  assert.deepEqual(result, [-ID, [ID], ID, ID, ID]);
  assert.deepEqual([host.requests[0].path, host.requests[0].text()], [`/orders/${ID}?id=${ID}`, `{"id":${ID}}`]);

  const text = `[9007199254740991,9007199254740992,"\\":${ID}",0.${ID},${ID}.5,1e30,{"${ID}":null}]`;
  assert.deepEqual(parseJson(text), JSON.parse(text).with(1, 2n ** 53n));
  assert.equal(stringifyJson(["integer:1", { "integer:2": 3n }]), '["integer:1",{"integer:2":3}]');
});

test("a flow can catch the error of a body that is nested too deeply", async () => {
  const body = "[".repeat(20_000) + "]".repeat(20_000);
  const host = new TestHost({
    async run(ctx) {
      for (const content of [ctx.event, await ctx.destination("api").get("")]) {
        assert.throws(() => content.json(), RangeError);
      }
      return "caught";
    },
  });
  assert.equal((await host.respond("api", 200, { body }).flow(event({ body }))).result, "caught");
});

test("fields are nested with brackets, and nothing becomes [object Object]", async () => {
  const form = { metadata: { order: 7, no: null }, items: [{ at: new Date(0) }], id: [1, 2], a: { b: [true] } };
  assert.equal(
    decodeURIComponent((await send({ form: { ...form, no: null } })).text()),
    "metadata[order]=7&items[0][at]=1970-01-01T00:00:00.000Z&id=1&id=2&a[b][0]=true",
  );
  assert.equal((await send({ query: new URLSearchParams("a=1&a=$'") }, "/?b#c")).path, "/?b&a=1&a=%24'");
  assert.deepEqual((await send({ headers: { a: 1, b: undefined } })).headers.map(({ name }) => name), ["a"]);
  assert.equal((await send({ headers: new Headers({ a: "b" }) })).header("a"), "b");
  const values = [NaN, new Date(NaN), new Map([[1, 2]]), () => {}, [undefined], { a: Infinity }];
  const invalid = [{ headers: { a: {} } }, { json: 1, body: "" }, { json: 1, form: {} }, { body: {} }];
  for (const options of [...values.map((a) => ({ form: { a } })), ...invalid, { timeout: NaN }]) {
    await assert.rejects(send(options), { class: "rejected" });
  }
  for (const orderingKey of [{}, NaN, Number(ID)]) {
    const host = new TestHost({ run: (ctx) => ctx.send("api", { orderingKey }) });
    await assert.rejects(host.flow(event({})), { class: "rejected" });
  }
});

test("text is decoded by its charset, unless it is valid UTF-8", () => {
  const body = (text, encoding, charset) =>
    event({ body: Buffer.from(text, encoding), headers: { "content-type": `text/plain; charset=${charset}` } });
  assert.equal(body('"é"', "latin1", '"ISO-8859-1"').json(), "é");
  assert.equal(body("é", "utf8", "ISO-8859-1").text(), "é");
  assert.equal(body("\ufeff[1]", "utf16le", "utf-8").json()[0], 1);
  assert.equal(body("ab", "utf16le", "utf-16").text(), "ab");
  assert.deepEqual(body("a=%E9", "utf8", "windows-1252").form(), { a: "é" });
  assert.throws(() => body("a=%E9", "utf8", "utf-8").form(), { kind: "invalid-input" });
  assert.deepEqual(parseJson(event({ form: { payload: `{"a":"b+c ="}` } }).form().payload), { a: "b+c =" });
  assert.throws(() => event({ headers: { "content-type": "multipart/x" } }).form());
});

test("text that does not decode is an error that names the cause and the remedy", () => {
  const body = (text, type) => event({ body: Buffer.from(text, "latin1"), headers: { "content-type": type } });
  const cases = [
    ['"\xe9"', "text/plain", "invalid UTF-8 in the body"],
    [`"${"a".repeat(5_000)}\xe2\x82"`, "", "invalid UTF-8 in the body"],
    ['"\xe9"', "text/plain; charset=utf-8", "invalid utf-8 in the body"],
    ['"\xe9"', "text/plain; charset=unheard-of", "invalid UTF-8 in the body, whose charset is unknown"],
    ['"\x95"', "text/plain; charset=shift_jis", "invalid shift_jis in the body"],
    ['\xef\xbb\xbf"\xe9"', "text/plain; charset=iso-8859-1", "invalid UTF-8 in the body"],
    ['\xff\xfe"\0a', "text/plain", "invalid utf-16le in the body"],
  ];
  for (const [text, type, cause] of cases) {
    const expected = { kind: "invalid-input", message: new RegExp(`${cause}: .*content type.*charset=`) };
    assert.throws(() => body(text, type).text(), expected);
    assert.throws(() => body(text, type).json(), expected);
  }
  assert.equal(body('"\xef\xbf\xbd"', "").json(), "\ufffd");
  assert.equal(body("\x1b[0m", "text/plain; charset=utf-16").text(), "\x1b[0m");
  assert.equal(body("\xef\xbba", "text/plain; charset=iso-8859-1").text(), "ï»a");
});

test("only the web's own methods replace bytes that do not decode", async () => {
  const body = Buffer.from('"\xe9"', "latin1");
  const kindsOf = (payload) =>
    ["text", "json"].map((method) => {
      try {
        return payload[method]();
      } catch (error) {
        return error.kind;
      }
    });
  const host = new TestHost({
    async run(ctx) {
      const response = await ctx.destination("api").get("");
      const error = await ctx.destination("api").get("").catch((error) => error);
      const fetched = await fetch("https://api.test");
      const web = [await fetched.clone().text(), await fetched.json(), await response.blob.text()];
      return [[response, error.response, await ctx.waitFor("paid", "1")].flatMap(kindsOf), error.code, web];
    },
  });
  host.respond("api", 200, { body }).respond("api", 400, { body }).respond("api", 200, { body });
  const { result } = await host.signal("paid", "1", { body }).flow(event({}));
  assert.deepEqual(result, [Array(6).fill("invalid-input"), 400, ['"\ufffd"', "\ufffd", '"\ufffd"']]);
});

test("every value of a repeated field can be read, and none is dropped unnoticed", () => {
  const warnings = [];
  const { warn } = console;
  console.warn = (text) => warnings.push(text);
  try {
    const request = event({ body: "topic=a&id=1&topic=b", headers: { "forebay-query": "tag%5B%5D=x&tag[]=y" } });
    assert.deepEqual(event({ body: "topic=a&id=1" }).form(), { topic: "a", id: "1" });
    assert.deepEqual(warnings, []);
    assert.deepEqual([request.form(), request.query()], [{ topic: "b", id: "1" }, { "tag[]": "y" }]);
    assert.equal(warnings.length, 2);
    assert.match(warnings[0], /repeats `topic`.*`formValues`/);
    assert.match(warnings[1], /repeats `tag\[\]`.*`queryValues`/);
    assert.deepEqual(["topic", "id", "none"].map((name) => request.formValues(name)), [["a", "b"], ["1"], []]);
    assert.deepEqual(request.queryValues("tag[]"), ["x", "y"]);
    assert.equal(warnings.length, 2);
  } finally {
    console.warn = warn;
  }
});

test("a field of a form or query can name its charset", () => {
  const nameIn = (text, headers) => event({ body: Buffer.from(text, "latin1"), headers }).form().name;
  const latin1 = { "content-type": "application/x-www-form-urlencoded; charset=iso-8859-1" };
  assert.equal(nameIn("charset=windows-1252&name=Ren%E9e"), "Renée");
  assert.equal(nameIn("name=%95%5C&charset=other&_charset_=Shift%5FJIS"), "表");
  assert.equal(nameIn("name=Ren\xe9e&charset=windows-1252"), "Renée");
  assert.equal(nameIn("name=Ren%C3%A9e+%EF%BF%BD&charset=windows-1252"), "Renée \ufffd");
  assert.equal(nameIn("name=Ren%E9e&charset=koi8-r", latin1), "Renée");
  assert.equal(nameIn("name=%1B%24BI%3D%1B%28B&charset=iso-2022-jp"), "表");
  assert.equal(nameIn("name=a%00&charset=utf-16le"), "a");
  assert.equal(nameIn("name=%EF%BB%BFa"), "a");
  assert.equal(nameIn("name=%FF%FEa%00"), "a");
  assert.equal(nameIn("name=%1B%00"), "\x1b\0");
  const queryOf = (query) => event({ headers: { ...latin1, "forebay-query": query } }).query();
  assert.equal(queryOf("name=%E4%C1&charset=koi8-r").name, "Да");

  const undecodable = { kind: "invalid-input", message: /neither UTF-8 nor in a charset that it names/ };
  for (const text of ["name=Ren%E9e", "name=Ren\xe9e", "name=%E9&charset=unheard-of", "name=%E9&charset=utf-8"]) {
    assert.throws(() => nameIn(text), undecodable);
  }
  // The content type describes only the body.
  assert.throws(() => queryOf("name=Ren%E9e"), undecodable);
  assert.throws(() => nameIn("name=100%"), /not URL-encoded/);
});

test("an event has the query of its request", () => {
  const headers = { "forebay-query": "customer=a+%C3%A9&flag" };
  assert.deepEqual(event({ headers }).query(), { customer: "a é", flag: "" });
  assert.deepEqual(event({}).query(), {});
});

test("a step error has the response, but its message does not", async () => {
  const describe = (error) => [error.code, error.response.json(), /secret/.test(error.message + JSON.stringify(error))];
  const run = (ctx) => ctx.destination("api").get("", { redirect: "manual" }).catch(describe);
  const host = new TestHost({ run }).respond("api", 302).respond("api", 400, { json: { error: "secret" } });
  assert.deepEqual((await host.flow(event({}))).result, { status: 302 });
  assert.deepEqual((await host.flow(event({}))).result, [400, { error: "secret" }, false]);
});

test("indented JSON keeps integers exact", () => {
  assert.equal(stringifyJson({ id: 8202522731445525542n }, 1), '{\n "id": 8202522731445525542\n}');
});

test("JSON.stringify writes large integers, also those that a replacer leaves", () => {
  const seen = new Set();
  const once = (_, value) => (seen.has(value) ? "again" : (seen.add(value), value));
  const quote = (_, value) => (typeof value === "bigint" ? `${value}` : value);
  assert.equal(JSON.stringify({ id: ID }), `{"id":${ID}}`);
  assert.equal(JSON.stringify({ id: ID }, once), `{"id":${ID}}`);
  assert.equal(JSON.stringify({ id: ID }, quote), `{"id":"${ID}"}`);
});
