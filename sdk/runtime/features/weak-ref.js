// A `WeakRef` that keeps its target, as the language allows.
//
// The engine's loses the target with its last reference, although it must survive until the current job has ended.

import { install } from "../install.js";

class WeakRef extends globalThis.WeakRef {
  #target;

  constructor(target) {
    super(target);
    this.#target = target;
  }

  deref() {
    return this.#target;
  }
}

install({ WeakRef });
