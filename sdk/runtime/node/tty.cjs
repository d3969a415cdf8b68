// `node:tty` for packs, which have no terminal. Anything but `isatty` throws when it is used.

module.exports = require("./unsupported.cjs")("tty", { isatty: () => false });
