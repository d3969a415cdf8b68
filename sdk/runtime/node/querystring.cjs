// `node:querystring` for packs, from unenv.

module.exports = require("unenv/node/querystring").default;
