import { install } from "../install.js";
import { Segmenter } from "../intl/segmenter.js";

install({ Segmenter }, Intl);
