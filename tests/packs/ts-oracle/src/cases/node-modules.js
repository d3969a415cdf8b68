import assert from "node:assert/strict";
import { Buffer as ImportedBuffer } from "node:buffer";
import { createHash, createHmac, randomBytes, randomInt, timingSafeEqual } from "node:crypto";
import EventEmitter, { on, once } from "node:events";
import path from "node:path";
import querystring from "node:querystring";
import { Readable, Stream, Transform, Writable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { StringDecoder } from "node:string_decoder";
import { setTimeout as delay } from "node:timers/promises";
import url from "node:url";
import util from "node:util";
import zlib from "node:zlib";

import { attempt, settled } from "../attempt.js";
import required from "./required.cjs";

const ENCODINGS = ["utf8", "hex", "base64", "base64url", "latin1", "ascii", "utf16le"];

export default {
  require: () => [required.EventEmitter === EventEmitter, required.Stream === Stream, required.Buffer === Buffer],
  "buffer to text": () => ENCODINGS.map((encoding) => Buffer.from("xé😀?>\ud800").subarray(1).toString(encoding)),
  "buffer from text": () =>
    ENCODINGS.map((encoding) =>
      ["fb-_ +/8=", "6162z3", "616"].map((text) => Buffer.from(text, encoding).toString("hex")),
    ),
  "buffer methods": () => {
    const buffer = Buffer.concat([Buffer.alloc(8, "ab"), Buffer.from([255, 256])]);
    buffer.writeBigUInt64BE(2n ** 60n);
    buffer.write("_w", 1, "base64url");
    return [
      [buffer.readInt16LE(8), buffer.indexOf(255), buffer.toString("hex", 1, 3), buffer.toString(undefined, -1, 1)],
      [JSON.stringify(buffer), `${Buffer.from("é")}`, Buffer.byteLength("é😀"), Buffer.isBuffer(buffer.slice(1))],
      [buffer instanceof Uint8Array, ImportedBuffer === Buffer, attempt(() => buffer.toString("unknown"))],
    ];
  },
  hashes: () => [
    ["md5", "sha1", "SHA256", "sha-512"].map((name) =>
      createHash(name).update("é").update("ff", "hex").digest("base64url"),
    ),
    createHmac("sha256", "key")
      .update(new Uint16Array([1, 2]))
      .digest(),
    createHmac("sha1", "").update("").digest("hex"),
    createHash("sha224").update("a").copy().update("b").digest("hex"),
    [
      timingSafeEqual(Buffer.from("a"), Buffer.from("b")),
      attempt(() => timingSafeEqual(Buffer.from("a"), Buffer.alloc(2))),
    ],
  ],
  random: async () => [
    randomBytes(70_000).subarray(-16).some(Boolean),
    randomInt(5, 6),
    (await util.promisify(randomBytes)(3)).length,
  ],
  events: async () => {
    function Legacy() {
      EventEmitter.call(this);
    }
    util.inherits(Legacy, EventEmitter);
    const emitter = new Legacy();
    const [first, all] = [once(emitter, "a"), on(emitter, "a")];
    emitter.emit("a", 1, 2);
    emitter.emit("a", 3);
    const results = [await first, await all.next(), await all.next(), await all.return()];
    return [results, emitter.listenerCount("a"), attempt(() => emitter.emit("error", new RangeError()))];
  },
  inspect: () => [
    util.inspect({ a: [1, "b", { c: { d: {} } }], m: new Map([[1, new Set([2n])]]), d: new Date(0), f() {}, r: /a/ }),
    util.inspect([
      Buffer.from("ab"),
      new Uint8Array(2),
      new (class Point {
        x = -0;
      })(),
      null,
      Symbol("s"),
    ]),
    util.format("%s has %d%% %j", "a", "5", { b: 1 }, [2]),
  ],
  "deep equality": () =>
    [
      [{ a: [NaN] }, { a: [NaN] }],
      [0, -0],
      [new Set([{}, 1]), new Set([1, {}])],
      [new Map([[1, 2]]), new Map([[1, 3]])],
      [new Date(1), new Date(2)],
      [{ a: undefined }, { b: undefined }],
      [Object.create(null), {}],
      [new Error("a"), new Error("b")],
      [Buffer.from("a"), Buffer.from("a")],
    ].map(([left, right]) => util.isDeepStrictEqual(left, right)),
  types: () => [util.types.isDate(new Date()), util.types.isPromise(Promise.resolve()), util.types.isTypedArray([])],
  assert: async () => [
    attempt(() => assert(0)),
    attempt(() => assert.equal(1, "1")),
    attempt(() => assert.deepEqual({ a: [1] }, { a: [1] })),
    attempt(() => assert.throws(() => JSON.parse(""), SyntaxError)),
    attempt(() => assert.throws(() => {})),
    await settled(assert.rejects(Promise.reject(new Error("abc")), { message: /b/ })),
  ],
  path: () => [
    path.join("a", "../..", "b/"),
    path.parse("/a/b.tar.gz").ext,
    path.relative("/a/b", "/a/c"),
    path.posix.sep,
  ],
  querystring: () => [
    querystring.parse("a=1&a=%zz&b=+%C3%A9&c"),
    querystring.stringify({ a: [1, 2], b: "é !", c: null }),
  ],
  url: () => {
    const { host, pathname, query } = url.parse("https://a.test:1/b c?d=1&d=2", true);
    const formatted = url.format({ protocol: "https", host, pathname, query });
    return [formatted, url.resolve("/a/b", "../c"), url.URL === URL, url.domainToASCII("BÜcher.example")];
  },
  "string decoder": () => {
    const decoder = new StringDecoder();
    return [...Buffer.from("€")].map((byte) => decoder.write(Buffer.from([byte])));
  },
  "a stream is a body only once": async () => {
    const stream = Readable.from([Buffer.from("a")]);
    return [await new Response(stream).text(), attempt(() => new Response(stream).status)];
  },
  streams: async () => {
    const written = [];
    await pipeline(
      Readable.from(["a", "b"]),
      new Transform({ transform: (chunk, _, done) => done(null, `${chunk}`.toUpperCase()) }),
      new Writable({ write: (chunk, _, done) => done(null, written.push(`${chunk}`)) }),
    );
    const broken = new Readable({ read: () => broken.destroy(new RangeError()) });
    return [
      written,
      await Readable.from([1, 2])
        .map((item) => item * 2)
        .toArray(),
      await settled(broken.toArray()),
    ];
  },
  zlib: async () => [
    `${zlib.gunzipSync(Buffer.from("H4sIAAAAAAAAA0tMSgYAwkEkNQMAAAA=", "base64"))}`,
    `${await util.promisify(zlib.unzip)(zlib.deflateSync("é".repeat(99), { level: 9 }))}`,
    `${zlib.inflateRawSync(zlib.deflateRawSync(""))}`,
    `${zlib.gunzipSync(Buffer.concat([zlib.gzipSync("a"), zlib.gzipSync("b")]))}`,
    attempt(() => zlib.gunzipSync(zlib.gzipSync("abc").subarray(0, -3))),
    attempt(() => zlib.gunzipSync(zlib.gzipSync("abc").fill(0, 15, 17))),
  ],
  timers: async () => [await delay(1, "value"), await settled(delay(1, 0, { signal: AbortSignal.abort() }))],
  "next tick": async () => {
    const log = [];
    await null;
    process.nextTick((entry) => log.push(entry), "tick");
    Promise.resolve()
      .then(() => {})
      .then(() => log.push("promise"));
    await new Promise(process.nextTick);
    return log;
  },
};
