// `navigator`, by which API clients name the runtime in their `user-agent`.

import { install } from "../install.js";

install({
  navigator: { userAgent: "Forebay", platform: "", language: "en-US", languages: ["en-US"], hardwareConcurrency: 1 },
});
