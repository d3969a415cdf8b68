// `Event`, `CustomEvent` and `EventTarget`. As in Node.js, targets form no tree, so events do not propagate. Like
// `structuredClone` and `assert`, they are our own, because the packages for them are inexact or bring dozens of
// dependencies.

import { install } from "../install.js";

const AT_TARGET = 2;

/** Calls `notify` with each listener, until one of them stops the event. */
let dispatch;

export class Event {
  #type;
  #options;
  #target = null;
  #isDispatching = false;
  #isPrevented = false;
  #isStopped = false;
  #time;

  constructor(type, options) {
    if (arguments.length === 0) throw new TypeError("an event needs a type");
    this.#type = `${type}`;
    this.#options = { ...options };
    this.#time = performance.now();
  }

  get type() {
    return this.#type;
  }

  get target() {
    return this.#target;
  }

  get currentTarget() {
    return this.#isDispatching ? this.#target : null;
  }

  get eventPhase() {
    return this.#isDispatching ? AT_TARGET : 0;
  }

  get bubbles() {
    return Boolean(this.#options.bubbles);
  }

  get cancelable() {
    return Boolean(this.#options.cancelable);
  }

  get composed() {
    return Boolean(this.#options.composed);
  }

  get defaultPrevented() {
    return this.#isPrevented;
  }

  get isTrusted() {
    return false;
  }

  get timeStamp() {
    return this.#time;
  }

  get [Symbol.toStringTag]() {
    return "Event";
  }

  composedPath() {
    return this.#isDispatching ? [this.#target] : [];
  }

  preventDefault() {
    this.#isPrevented = this.cancelable;
  }

  stopPropagation() {}

  stopImmediatePropagation() {
    this.#isStopped = true;
  }

  static {
    dispatch = (event, target, listeners, notify) => {
      if (event.#isDispatching) throw new DOMException("the event is already being dispatched", "InvalidStateError");
      event.#target = target;
      event.#isDispatching = true;
      for (const listener of listeners) if (!event.#isStopped) notify(listener);
      event.#isDispatching = event.#isStopped = false;
    };
  }
}

class CustomEvent extends Event {
  #detail;

  constructor(type, options) {
    super(type, options);
    this.#detail = options?.detail ?? null;
  }

  get detail() {
    return this.#detail;
  }

  get [Symbol.toStringTag]() {
    return "CustomEvent";
  }
}

const captures = (options) => Boolean(typeof options === "object" ? options?.capture : options);

export class EventTarget {
  /** The array is replaced instead of changed, so that a dispatch does not see the listeners that it adds. */
  #listeners = [];

  #find(type, callback, options) {
    return this.#listeners.find(
      (listener) =>
        listener.type === `${type}` && listener.callback === callback && listener.capture === captures(options),
    );
  }

  #remove(removed) {
    this.#listeners = this.#listeners.filter((listener) => listener !== removed);
  }

  addEventListener(type, callback, options) {
    if (!callback || options?.signal?.aborted || this.#find(type, callback, options)) return;
    const listener = { type: `${type}`, callback, capture: captures(options), once: options?.once };
    this.#listeners = [...this.#listeners, listener];
    options?.signal?.addEventListener("abort", () => this.#remove(listener), { once: true });
  }

  removeEventListener(type, callback, options) {
    this.#remove(this.#find(type, callback, options));
  }

  dispatchEvent(event) {
    if (!(event instanceof Event)) throw new TypeError("only an Event can be dispatched");
    dispatch(event, this, this.#listeners, (listener) => {
      const { type, callback, once } = listener;
      if (type !== event.type || !this.#listeners.includes(listener)) return;
      if (once) this.#remove(listener);
      try {
        if (typeof callback === "function") callback.call(this, event);
        else callback.handleEvent(event);
      } catch (error) {
        // As in Node.js, the other listeners still run, and the exception is uncaught.
        queueMicrotask(() => {
          throw error;
        });
      }
    });
    return !event.defaultPrevented;
  }

  get [Symbol.toStringTag]() {
    return "EventTarget";
  }
}

install({ CustomEvent, Event, EventTarget });
