const { Buffer, SlowBuffer, INSPECT_MAX_BYTES, kMaxLength } = require("buffer/");

require("../features/buffer.js");

const supported = { Buffer, SlowBuffer, INSPECT_MAX_BYTES, kMaxLength, atob, btoa };
supported.constants = { MAX_LENGTH: kMaxLength, MAX_STRING_LENGTH: 2 ** 30 - 1 };

// Written so that only an importer's mention of these names selects their features.
for (const name of "Blob File".split(" ")) Object.defineProperty(supported, name, { get: () => globalThis[name] });

module.exports = require("./unsupported.cjs")("buffer", supported);
