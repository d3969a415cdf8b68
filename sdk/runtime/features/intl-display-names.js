import { install } from "../install.js";
import { DisplayNames } from "../intl/display-names.js";

install({ DisplayNames }, Intl);
