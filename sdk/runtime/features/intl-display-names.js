// Installs `Intl.DisplayNames`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { DisplayNames } from "../intl/display-names.js";

install({ DisplayNames }, Intl);
