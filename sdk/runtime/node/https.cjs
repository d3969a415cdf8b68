module.exports = require("./http-client.cjs")("https");
