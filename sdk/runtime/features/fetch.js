// Installs `fetch`, `Headers` and `Response`, if the pack mentions them. See ../features.js.

import { install } from "../install.js";
import manifest from "../manifest.json";
import { ambient } from "../sdk/ambient.js";
import { durableFetch } from "../sdk/fetch.js";
import { FetchHeaders } from "../sdk/headers.js";
import { FetchResponse } from "../sdk/response.js";

ambient.baseUrls = manifest.baseUrls;
install({ fetch: durableFetch, Headers: FetchHeaders, Response: FetchResponse });
