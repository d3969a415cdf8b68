// Installs `Intl.Segmenter`, if the pack mentions it. See ../features.js.

import { install } from "../install.js";
import { Segmenter } from "../intl/segmenter.js";

install({ Segmenter }, Intl);
