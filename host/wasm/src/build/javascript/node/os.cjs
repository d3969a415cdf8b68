module.exports = require("./unsupported.cjs")("os", { EOL: "\n" });
