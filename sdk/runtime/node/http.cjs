module.exports = require("./http-client.cjs")("http");
