// `node:assert/strict` for packs.

module.exports = require("../assert.cjs").strict;
