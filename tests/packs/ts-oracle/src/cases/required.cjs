module.exports = { EventEmitter: require("events"), Stream: require("stream"), Buffer: require("node:buffer").Buffer };
