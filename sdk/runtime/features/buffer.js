// `Buffer` from the package of that name, with `base64url` added and the common encodings done by built-in code.

import { Buffer } from "buffer/";

import { install } from "../install.js";
import { decodeUtf8, encodeUtf8 } from "../utf8.js";

/** Like Node.js, accepts both alphabets and skips other characters. */
function fromBase64(text) {
  try {
    return Uint8Array.fromBase64(text);
  } catch {
    const digits = text
      .split("=")[0]
      .replaceAll("-", "+")
      .replaceAll("_", "/")
      .replace(/[^A-Za-z\d+/]/g, "");
    return Uint8Array.fromBase64(digits.length % 4 === 1 ? digits.slice(0, -1) : digits);
  }
}

/** Like Node.js, stops at the first invalid pair. */
function fromHex(text) {
  const end = text.search(/[^\da-f]|$/i);
  return Uint8Array.fromHex(text.slice(0, end - (end % 2)));
}

const utf8 = { toBytes: encodeUtf8, toText: decodeUtf8 };
const CODECS = {
  __proto__: null,
  utf8,
  "utf-8": utf8,
  hex: { toBytes: fromHex, toText: (bytes) => bytes.toHex() },
  base64: { toBytes: fromBase64, toText: (bytes) => bytes.toBase64() },
  base64url: { toBytes: fromBase64, toText: (bytes) => bytes.toBase64({ alphabet: "base64url", omitPadding: true }) },
};

const codecOf = (encoding) => CODECS[typeof encoding === "string" && encoding ? encoding.toLowerCase() : "utf8"];
const isBase64Url = (encoding) => codecOf(encoding) === CODECS.base64url;

const { byteLength, from, isEncoding } = Buffer;
const { toString, write } = Buffer.prototype;

Object.assign(Buffer, {
  from(value, encoding, length) {
    const codec = typeof value === "string" && codecOf(encoding);
    return codec ? Object.setPrototypeOf(codec.toBytes(value), Buffer.prototype) : from(value, encoding, length);
  },
  byteLength(value, encoding) {
    const codec = typeof value === "string" && codecOf(encoding);
    return codec ? codec.toBytes(value).length : byteLength(value, encoding);
  },
  isEncoding: (encoding) => isBase64Url(encoding) || isEncoding(encoding),
});

Object.assign(Buffer.prototype, {
  toString(encoding, start = 0, end = this.length) {
    const codec = codecOf(encoding);
    if (!codec) return toString.call(this, encoding, start, end);
    return codec.toText(
      new Uint8Array(this.buffer, this.byteOffset, this.length).subarray(Math.max(start, 0), Math.max(end, 0)),
    );
  },
  // The package's `base64` reads both alphabets.
  write(text, ...options) {
    return write.call(this, text, ...options.map((option) => (isBase64Url(option) ? "base64" : option)));
  },
});

install({ Buffer });
