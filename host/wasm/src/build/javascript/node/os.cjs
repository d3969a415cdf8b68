// What API clients put in their `user-agent`.
module.exports = require("./unsupported.cjs")("os", {
  ...require("constants:os"),
  EOL: "\n",
  arch: () => "wasm32",
  platform: () => "forebay",
  release: () => "",
  type: () => "Forebay",
});
