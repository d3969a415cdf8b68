// `node:string_decoder` for packs. The slash selects the npm package, instead of this module again.

module.exports = require("string_decoder/");
