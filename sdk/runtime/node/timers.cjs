const promises = require("./timers/promises.cjs");

module.exports = { clearImmediate, clearInterval, clearTimeout, promises, setImmediate, setInterval, setTimeout };
