// `node:process` for packs, which is the global `process`.

module.exports = require("../features/process.js").process;
