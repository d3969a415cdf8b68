// The corpus. A subject maps names to functions, whose results must not depend on the time or on the Node.js version.
import concurrency from "./concurrency.js";
import fetch from "./fetch.js";
import httpClients from "./http-clients.js";
import identifiers from "./identifiers.js";
import intl from "./intl.js";
import language from "./language.js";
import nodeModules from "./node-modules.js";
import parsing from "./parsing.js";
import promises from "./promises.js";
import resolution from "./resolution.js";
import signatures from "./signatures.js";
import templating from "./templating.js";
import timeZones from "./time-zones.js";
import utilities from "./utilities.js";
import validation from "./validation.js";
import web from "./web.js";

export default {
  concurrency,
  fetch,
  "http-clients": httpClients,
  identifiers,
  intl,
  language,
  "node-modules": nodeModules,
  parsing,
  promises,
  resolution,
  signatures,
  templating,
  "time-zones": timeZones,
  utilities,
  validation,
  web,
};
