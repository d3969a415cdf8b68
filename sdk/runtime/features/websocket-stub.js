// A `WebSocket` that cannot connect. Some clients require the class even if they are used only for requests.

import { install } from "../install.js";

install({
  WebSocket: class {
    constructor() {
      throw new Error("WebSocket is not available in a pack: use `fetch`, or receive a webhook");
    }
  },
});
