// `node:os` for packs: placeholders for what API clients put in their `user-agent`, and what packages read as they
// load.
module.exports = require("./unsupported.cjs")("os", {
  ...require("constants:os"),
  EOL: "\n",
  arch: () => "wasm32",
  homedir: () => "/",
  hostname: () => "forebay",
  platform: () => "forebay",
  release: () => "",
  tmpdir: () => "/tmp",
  type: () => "Forebay",
});
