// `node:http` for packs, which can only make requests.

module.exports = require("./http-client.cjs")("http");
