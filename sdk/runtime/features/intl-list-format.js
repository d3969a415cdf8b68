// Installs `Intl.ListFormat`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { ListFormat } from "../intl/list-format.js";

install({ ListFormat }, Intl);
