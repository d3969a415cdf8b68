// `CompressionStream` and `DecompressionStream` from pako, a port of zlib.

import { Deflate, Inflate } from "pako";

import { install } from "../install.js";
import { viewBytes } from "../utf8.js";

/** zlib selects the container by the range of this parameter. */
const WINDOW_BITS = { deflate: 15, "deflate-raw": -15, gzip: 31 };

function createEnds(Codec, format) {
  if (!Object.hasOwn(WINDOW_BITS, format)) throw new TypeError(`unsupported compression format: ${format}`);
  const codec = new Codec({ windowBits: WINDOW_BITS[format] });
  let pushed = 0;
  const push = (bytes, isLast) => {
    codec.push(bytes, isLast);
    if (codec.err || (isLast && !codec.ended)) throw new TypeError(codec.msg || "unexpected end of file");
    // The standard allows nothing after the end, not even another gzip file, for which pako restarts its count.
    pushed += bytes.length;
    if (codec.strm.total_in !== pushed) throw new TypeError("data after the end of the compressed stream");
  };
  const { readable, writable } = new TransformStream({
    start: (controller) => void (codec.onData = (bytes) => controller.enqueue(bytes)),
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
