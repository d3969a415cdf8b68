// `node:zlib` for packs: only the functions that convert a whole buffer. They use pako, a port of zlib.

const pako = require("pako");

const { viewBytes } = require("../utf8.js");

const { Deflate, Inflate } = pako;

const constants = {
  ...Object.fromEntries(Object.entries(pako).filter(([name]) => name.startsWith("Z_"))),
  Z_NO_COMPRESSION: 0,
  Z_BEST_SPEED: 1,
  Z_BEST_COMPRESSION: 9,
  Z_DEFAULT_COMPRESSION: -1,
};

/** zlib selects the container by the range of `windowBits`. */
const CONVERSIONS = {
  deflate: [Deflate, 15],
  deflateRaw: [Deflate, -15],
  gzip: [Deflate, 31],
  inflate: [Inflate, 15],
  inflateRaw: [Inflate, -15],
  gunzip: [Inflate, 31],
  unzip: [Inflate, 47],
};

function convert([Codec, windowBits], input, { maxOutputLength = Infinity, ...options } = {}) {
  // An option that is `undefined` would replace pako's default.
  const given = Object.entries(options).filter(([, value]) => value !== undefined);
  const codec = new Codec({ ...Object.fromEntries(given), windowBits });
  const chunks = [];
  let length = 0;
  codec.onData = (chunk) => {
    length += chunk.length;
    if (length > maxOutputLength) throw new RangeError(`Cannot create a Buffer larger than ${maxOutputLength} bytes`);
    chunks.push(chunk);
  };
  codec.push(typeof input === "string" ? Buffer.from(input) : viewBytes(input), true);
  if (codec.err || !codec.ended) {
    const code = codec.err === constants.Z_DATA_ERROR ? "Z_DATA_ERROR" : "Z_BUF_ERROR";
    throw Object.assign(new Error(codec.msg || "unexpected end of file"), { code });
  }
  return Buffer.concat(chunks);
}

const supported = { constants, ...constants };
for (const [name, conversion] of Object.entries(CONVERSIONS)) {
  supported[`${name}Sync`] = (input, options) => convert(conversion, input, options);
  supported[name] = (input, ...rest) => {
    const callback = rest.pop();
    const result = new Promise((resolve) => resolve(convert(conversion, input, ...rest)));
    result.then((output) => callback(null, output), callback);
  };
}

module.exports = require("./unsupported.cjs")("zlib", supported, "use gzipSync and the like, or CompressionStream");
