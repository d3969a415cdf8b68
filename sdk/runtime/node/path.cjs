// `node:path` for packs, with the rules of POSIX.

const path = require("path-browserify");

module.exports = Object.assign(path, { toNamespacedPath: (name) => name });
