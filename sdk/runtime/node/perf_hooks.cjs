// `node:perf_hooks` for packs. It has only `performance`, and anything else throws when it is used.

module.exports = require("./unsupported.cjs")("perf_hooks", { performance });
