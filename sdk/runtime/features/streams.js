// Web streams from web-streams-polyfill, which follows the standard's reference implementation.

import * as streams from "web-streams-polyfill";

import { install } from "../install.js";

install(streams);

export * from "web-streams-polyfill";
