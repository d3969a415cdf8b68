// `node:url` for packs. The legacy functions are Node's own code, from unenv.

const { toUnicode } = require("punycode/");
const url = require("unenv/node/url").default;

const domainToASCII = (domain) => URL.parse(`http://${domain}`)?.hostname ?? "";

module.exports = { ...url, domainToASCII, domainToUnicode: (domain) => toUnicode(domainToASCII(domain)) };
