// Installs `Intl.supportedValuesOf`, if the pack mentions it. See ../features.js.

import { store } from "intl:values";

import { install } from "../install.js";

function supportedValuesOf(key) {
  if (!Object.hasOwn(store.root, key)) throw new RangeError(`Invalid key : ${key}`);
  return [...store.get(store.root[key])];
}

install({ supportedValuesOf }, Intl);
