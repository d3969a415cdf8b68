// `node:path/posix` for packs, which is the same as `node:path`.

module.exports = require("../path.cjs");
