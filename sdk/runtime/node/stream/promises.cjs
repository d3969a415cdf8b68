// `node:stream/promises` for packs.

module.exports = require("../stream.cjs").promises;
