// The SDK's tests also run these cases in its test host, so their results must survive JSON.
import { attempt, settled } from "../attempt.js";

function createForm() {
  const form = new FormData();
  form.append('a"\nb', "x\ny");
  form.append("file", new File(["é", new Uint8Array([13, 10, 45, 45])], "ü.txt", { type: "Text/Plain" }));
  form.append("set", "1");
  form.append("blob", new Blob([]));
  form.set("set", 2);
  return form;
}

async function fieldsOf(body) {
  const describe = async (value) => (value instanceof File ? [value.name, value.type, await value.text()] : value);
  const form = await new Response(body).formData();
  return Promise.all([...form].map(async ([name, value]) => [name, await describe(value)]));
}

const streamOf = (...chunks) => ReadableStream.from(chunks.map((chunk) => new TextEncoder().encode(chunk)));
const post = (body) => new Request("HTTPS://API.test:443/a/../b", { method: "post", body, duplex: "half" });

export default {
  "headers are combined and sorted": () => [
    ...new Headers([["B", "1"], ["a", " 2 "], ["b", "3"], ["Set-Cookie", "a,b"], ["set-cookie", "c"]]),
  ],
  "invalid headers": () =>
    [{ "a b": "1" }, { a: "1\n2" }, { a: "€" }, [["a"]]].map((init) => attempt(() => new Headers(init))),
  slices: () => new Blob(["abc", new Blob(["def"]), new Uint16Array([103]).buffer]).slice(1, -3).slice(-3, 9).text(),
  tags: () => [`${new File([], "a")}`, `${createForm()}`, `${new Response()}`, new Blob([], { type: "é" }).type],
  "multipart form": () => fieldsOf(createForm()),
  "URL-encoded form": () => fieldsOf(new URLSearchParams("a=b+%C3%A9&a=%25")),
  "bytes in a form": async () => {
    const bytes = Uint8Array.of(255, 0, 200);
    const form = new FormData();
    // Node.js needs a `Blob` to send what a pack sends for bytes.
    const file = globalThis.navigator?.userAgent === "Forebay" ? bytes : new Blob([bytes]);
    form.append("unnamed", file);
    form.append("named", file, "a.bin");
    const files = [...(await new Response(form).formData()).values()];
    return Promise.all(files.map(async (part) => [part.name, part.type, ...new Uint8Array(await part.arrayBuffer())]));
  },
  "invalid bodies": () => Promise.all([new Response("a").formData(), new Response("").json()].map(settled)),
  "invalid statuses": () => [204, 99].map((status) => attempt(() => new Response("a", { status }))),
  "special responses": async () => [
    new Response().body,
    Response.error().type,
    Response.redirect("https://api.test", 307).headers.get("location"),
    [...Response.json(1).headers],
    await Response.json({ a: 1 }).text(),
    (await new Response(new Blob(["a"], { type: "a/b" })).blob()).type,
  ],
  async "a body is read once"() {
    const [read, locked] = [new Response("a"), new Response("b")];
    locked.body.getReader();
    const state = [await read.text(), read.bodyUsed, read.body.locked];
    return [...state, await settled(read.text()), attempt(() => locked.clone())];
  },
  async "a stream that has been read from is no body"() {
    const stream = streamOf("a", "b");
    const response = new Response(stream);
    const reader = stream.getReader();
    await reader.read();
    reader.releaseLock();
    return [response.bodyUsed, attempt(() => post(stream).method), await settled(response.text())];
  },
  "a streamed body is cloned"() {
    const response = new Response(streamOf("a", "b"));
    return Promise.all([response.clone().text(), response.text()]);
  },
  "a body is a byte stream": async () => [
    (await new Response("abc").body.getReader({ mode: "byob" }).read(new Uint8Array(2))).value.join(),
    (await new Response("é").body.pipeThrough(new TextDecoderStream()).getReader().read()).value,
  ],
  async requests() {
    const [cloned, moved] = [post("a"), post(streamOf("b"))];
    const texts = [await cloned.clone().text(), await new Request(moved).text()];
    return [cloned.url, cloned.method, cloned.mode, cloned.signal.aborted, cloned.bodyUsed, moved.bodyUsed, ...texts];
  },
  "invalid requests": async () => [
    attempt(() => new Request("https://api.test", { body: "a" })),
    attempt(() => new Request("/relative")),
    await settled(fetch("/relative")),
    await settled(fetch("https://localhost", { signal: AbortSignal.abort() })),
  ],
  async "data URLs"() {
    const responses = [await fetch("data:text/html;base64,w6k="), await fetch("data:,a%20b")];
    const describe = async (response) => [response.status, response.headers.get("content-type"), await response.text()];
    return [...(await Promise.all(responses.map(describe))), attempt(() => responses[0].headers.set("a", "b"))];
  },
  "a signal is aborted once"() {
    const controller = new AbortController();
    const any = AbortSignal.any([controller.signal]);
    const seen = [];
    controller.signal.onabort = (event) => seen.push(event.type, event.target.aborted);
    any.addEventListener("abort", () => seen.push(any.reason));
    controller.abort("why");
    controller.abort("again");
    return seen;
  },
};
