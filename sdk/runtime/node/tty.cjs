module.exports = require("./unsupported.cjs")("tty", { isatty: () => false });
