import { attempt, settled } from "../attempt.js";

const URLS = [
  "https://example.com",
  "https://example.com/a//b/?x=1&y=%20+z&&w",
  "HTTP://EXAMPLE.com:80/a/../b/%2e%2E/c d?q='\"#f g",
  "https://user:p@ss@example.com:8443/",
  "https://bücher.example/é?é#é",
  "http://😀x:😀y@host/",
  "https://a😀@b:😀@😀.example/😀?😀#😀",
  "postgres://😀:p@😀/😀",
  "https://faß.de",
  "https://xn--a.com",
  "https://ＥＸＡＭＰＬＥ。com",
  "http://0x7f.1/",
  "http://1.2.3.4.5",
  "http://a.0x1",
  "http://[::ffff:1.2.3.4]:1/",
  "https://example.com?",
  "https://example.com\\a\\b",
  " https://exa\nmple.com/\t ",
  "https://a b.com",
  "https://a.com:65536",
  "mailto:a@example.com",
  "file:///C:/a/../b",
  "postgres://u:p@db/name?ssl=1",
  "data:text/plain,a b",
  "/relative",
  "",
  "https://example.com/%zz/.well-known/a.",
  "https://-a-.example./",
  "blob:https://example.com/1",
];

const PARTS = ["href", "origin", "protocol", "username", "password", "host", "port", "pathname", "search", "hash"];
const parts = (url) => [...PARTS.map((part) => url[part]), url.searchParams];

const bytes = (...values) => Uint8Array.from(values);
const encode = (text) => new TextEncoder().encode(text);
const HMAC = { name: "HMAC", hash: "SHA-256" };

/** These are computed at build time, without the host. */
const atTopLevel = [new URL("https://bücher.example/?a=é").href, new TextDecoder().decode(encode("ü😀")), btoa("a")];

function decodeByteByByte(label, input) {
  const decoder = new TextDecoder(label);
  return Array.from(input, (byte) => decoder.decode(bytes(byte), { stream: true })).join("") + decoder.decode();
}

function streamOf(...chunks) {
  return new ReadableStream({
    pull: (source) => (chunks.length > 0 ? source.enqueue(chunks.shift()) : source.close()),
  });
}

async function collect(stream) {
  const chunks = [];
  for await (const chunk of stream) chunks.push(chunk);
  return chunks;
}

export default {
  "top level": () => atTopLevel,
  ...Object.fromEntries(URLS.map((text) => [`url ${text}`, () => attempt(() => parts(new URL(text)))])),
  "relative urls": () =>
    ["../c", "?q", "#f", "//other.test", "", "https:d", "https://b.test"].map(
      (text) => new URL(text, "https://a.test/a/b?x").href,
    ),
  "url setters": () => {
    const url = new URL("https://example.com/a?b=1");
    Object.assign(url, { port: "443", pathname: "x y/../z?", hash: "h", username: "é", hostname: "B.test" });
    url.searchParams.append("c d", "~!*'()é&=+\ud800");
    return [url.href, JSON.stringify(url), String(url), URL.canParse("a"), URL.name, url.constructor.name];
  },
  "search parameters": () => {
    const parameters = new URLSearchParams("?b=2&a=%ff%2&b=1&=&c==+%2B&%EF%BB%BFd");
    parameters.sort();
    const others = [{ a: [1, 2], b: undefined }, [["a", 1]], new Map([["a", "é"]]), parameters, "%EF%BB%BFa=%C3%A9"];
    return [parameters, parameters.getAll("b"), parameters.size, others.map((init) => `${new URLSearchParams(init)}`)];
  },
  encoding: () => {
    const target = new Uint8Array(6);
    return [encode("é\ud800"), encode(), encode(null), new TextEncoder().encodeInto("aé😀", target), target];
  },
  decoding: () => [
    new TextDecoder().decode(bytes(0xef, 0xbb, 0xbf, 0x61, 0xff, 0xe2, 0x82)),
    new TextDecoder("UTF8", { ignoreBOM: true }).decode(bytes(0xef, 0xbb, 0xbf).buffer),
    new TextDecoder().decode(new DataView(encode("abcd").buffer, 1, 2)),
    new TextDecoder().decode(),
    new TextDecoder("latin2").encoding,
    new TextDecoder("latin2").decode(bytes(0xb1)),
    attempt(() => new TextDecoder("utf-8", { fatal: true }).decode(bytes(0xff))),
    attempt(() => new TextDecoder("unknown")),
    attempt(() => new TextDecoder().decode("text")),
  ],
  "decoding in chunks": () => [
    decodeByteByByte("utf-8", [...encode("\ufeffaé€😀\ufeff"), 0x80, 0xf0, 0x9f, 0x61, 0xe2]),
    decodeByteByByte("utf-16le", [0xff, 0xfe, 0x3d, 0xd8, 0x00, 0xde, 0x61, 0x00]),
    decodeByteByByte("shift_jis", [0x93, 0xfa, 0x96, 0x7b, 0x61]),
    decodeByteByByte("gb18030", [0x94, 0x39, 0xfc, 0x36, 0xd6, 0xd0]),
  ],
  base64: () => [atob(" YQ = = "), atob("/w"), btoa("ÿ"), attempt(() => btoa("€")), attempt(() => atob("a"))],
  exceptions: () => {
    const error = new DOMException("late", "TimeoutError");
    return [error.name, error.message, error.code, error instanceof Error, String(error)];
  },
  events: () => {
    const target = new EventTarget();
    const log = [];
    const listener = (event) => log.push([event.type, event.detail, event.target === target, event.eventPhase]);
    target.addEventListener("a", listener, { once: true });
    target.addEventListener("a", listener);
    target.addEventListener("a", { handleEvent: (event) => event.preventDefault() });
    target.addEventListener("a", (event) => event.stopImmediatePropagation());
    target.addEventListener("a", () => log.push("stopped"));
    const events = [new CustomEvent("a", { detail: 1, cancelable: true }), new Event("a"), new Event("b")];
    return [events.map((event) => target.dispatchEvent(event)), log];
  },
  clones: () => {
    const { buffer } = bytes(1, 2, 3, 4);
    const original = {
      values: [new Date(5), /a/gi, new Map([[{}, new Set([1n])]]), -0, undefined, new Array(2), Object("a")],
      views: [new Uint8Array(buffer, 1, 2), new Uint16Array(buffer)],
      error: new RangeError("far", { cause: { a: 1 } }),
      instance: new (class Point {
        x = 1;
      })(),
      ...JSON.parse('{"__proto__": {"own": true}}'),
    };
    const copy = structuredClone(original);
    const cycle = [];
    cycle.push(cycle);
    const copiedCycle = structuredClone(cycle);
    return [copy, copy.error.cause, copy.views[0].buffer === copy.views[1].buffer, copiedCycle[0] === copiedCycle];
  },
  "values that cannot be cloned": () =>
    [() => {}, Symbol(), new WeakMap(), { nested: Promise.resolve() }].map((value) =>
      attempt(() => structuredClone(value)),
    ),
  streams: async () => {
    const double = new TransformStream({ transform: (chunk, output) => output.enqueue(chunk * 2) });
    const [left, right] = streamOf(1, 2, 3).pipeThrough(double).tee();
    const written = [];
    await right.pipeTo(new WritableStream({ write: (chunk) => void written.push(chunk) }));
    const broken = new ReadableStream({ pull: (source) => source.error(new RangeError()) });
    return [await collect(left), written, await settled(collect(broken))];
  },
  "text streams": () =>
    collect(streamOf("a\ud83d", "\ude00").pipeThrough(new TextEncoderStream()).pipeThrough(new TextDecoderStream())),
  "compression streams": async () => {
    const packed = streamOf(encode("ab"), encode("c")).pipeThrough(new CompressionStream("gzip"));
    const unpacked = packed.pipeThrough(new DecompressionStream("gzip")).pipeThrough(new TextDecoderStream());
    const truncated = streamOf(bytes(0x1f, 0x8b, 8)).pipeThrough(new DecompressionStream("gzip"));
    return [(await collect(unpacked)).join(""), await collect(truncated).catch(() => "rejects")];
  },
  "data after a compressed stream": async () => {
    const pack = async (text) => (await collect(streamOf(encode(text)).pipeThrough(new CompressionStream("gzip"))))
      .flatMap((chunk) => [...chunk]);
    const unpack = (chunks) =>
      collect(streamOf(...chunks.map((chunk) => bytes(...chunk))).pipeThrough(new DecompressionStream("gzip"))).then(
        () => "resolves",
        (error) => error.name,
      );
    const [a, b] = [await pack("a"), await pack("b")];
    return Promise.all([[a, []], [a, b], [[...a, ...b]], [a, [0, 0]], [[...a, 0, 0]]].map(unpack));
  },
  digests: () =>
    Promise.all(
      ["SHA-1", "sha-256", { name: "SHA-512" }, "MD5"].map((name) =>
        settled(crypto.subtle.digest(name, encode("xabc").subarray(1))),
      ),
    ),
  hmac: async () => {
    const key = await crypto.subtle.importKey("raw", encode("key"), HMAC, true, ["sign", "verify"]);
    const signature = await crypto.subtle.sign("HMAC", key, encode("a"));
    const verify = (text) => crypto.subtle.verify("HMAC", key, signature, encode(text));
    const { k, alg } = await crypto.subtle.exportKey("jwk", key);
    const verifier = await crypto.subtle.importKey("jwk", { kty: "oct", k }, HMAC, false, ["verify"]);
    const refusal = await settled(crypto.subtle.sign("HMAC", verifier, encode("a")));
    return [signature, await verify("a"), await verify("b"), k, alg, key.algorithm.length, refusal];
  },
  "random values": () => [
    /^[\da-f]{8}-[\da-f]{4}-4[\da-f]{3}-[89ab][\da-f]{3}-[\da-f]{12}$/.test(crypto.randomUUID()),
    new Set(crypto.getRandomValues(new BigUint64Array(50))).size,
    attempt(() => crypto.getRandomValues(new Float32Array(1))),
    attempt(() => crypto.getRandomValues(new Uint8Array(65_537))),
  ],
};
