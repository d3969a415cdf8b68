module.exports = { ...require("../../features/streams.js"), TextDecoderStream, TextEncoderStream };
