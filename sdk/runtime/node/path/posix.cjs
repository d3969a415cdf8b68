module.exports = require("../path.cjs");
