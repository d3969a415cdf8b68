import { install } from "../install.js";
import { ListFormat } from "../intl/list-format.js";

install({ ListFormat }, Intl);
