module.exports = require("./unsupported.cjs")("perf_hooks", { performance });
