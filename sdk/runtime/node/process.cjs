module.exports = require("../features/process.js").process;
