// `node:timers` for packs, which are the global timers.

const promises = require("./timers/promises.cjs");

module.exports = { clearImmediate, clearInterval, clearTimeout, promises, setImmediate, setInterval, setTimeout };
