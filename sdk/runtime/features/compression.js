// `CompressionStream` and `DecompressionStream` from pako, a port of zlib.

import { Deflate, Inflate } from "pako";

import { install } from "../install.js";
import { viewBytes } from "../utf8.js";

/** zlib selects the container by the range of this parameter. */
const WINDOW_BITS = { deflate: 15, "deflate-raw": -15, gzip: 31 };

function createEnds(Codec, format) {
  if (!Object.hasOwn(WINDOW_BITS, format)) throw new TypeError(`unsupported compression format: ${format}`);
  let codec;
  const begin = (onData) => void (codec = Object.assign(new Codec({ windowBits: WINDOW_BITS[format] }), { onData }));
  const push = (bytes, isLast) => {
    // gzip files can be concatenated, or padded with zeros. pako finds the next one only within the same chunk.
    if (codec.ended && format === "gzip" && bytes[0]) begin(codec.onData);
    codec.push(bytes, isLast);
    if (codec.err || (isLast && !codec.ended)) throw new TypeError(codec.msg || "unexpected end of file");
  };
  const { readable, writable } = new TransformStream({
    start: (controller) => begin((bytes) => controller.enqueue(bytes)),
    transform: (chunk) => push(viewBytes(chunk), false),
    flush: () => push(new Uint8Array(), true),
  });
  return { readable, writable };
}

class CompressionStream {
  constructor(format) {
    Object.assign(this, createEnds(Deflate, format));
  }
}

class DecompressionStream {
  constructor(format) {
    Object.assign(this, createEnds(Inflate, format));
  }
}

install({ CompressionStream, DecompressionStream });
