// `node:buffer` for packs. ../features/buffer.js adapts the `Buffer` of the package of that name.

const { Buffer, SlowBuffer, INSPECT_MAX_BYTES, kMaxLength } = require("buffer/");

require("../features/buffer.js");

const supported = { Buffer, SlowBuffer, INSPECT_MAX_BYTES, kMaxLength, atob, btoa };
supported.constants = { MAX_LENGTH: kMaxLength, MAX_STRING_LENGTH: 2 ** 30 - 1 };

// The build includes `Blob` and `File` if any code has one of these names as a whole string. Splitting one string hides
// them, so that importing this module does not include them.
for (const name of "Blob File".split(" ")) Object.defineProperty(supported, name, { get: () => globalThis[name] });

module.exports = require("./unsupported.cjs")("buffer", supported);
