// `node:https` for packs, which can only make requests.

module.exports = require("./http-client.cjs")("https");
