// Finds out whether a wait is still *awaited*, so that only such a wait consumes a signal.
//
// Each listener of a promise settles another one, its *dependent*: the result of `then` or of a combinator, or the
// promise of the `async` function that awaits it. The engine reveals these (see sdk/engine/quickjs/promises.c). A wait is
// awaited if a path of pending dependents leads from it to one without listeners, such as that of the flow itself or of
// work in the background. A path ends without success at a dependent that has already settled, such as a race.
//
// The answer changes only if a promise on those paths settles or gets a listener, so it is computed again only then.

/** Bounds the search, which a function that calls itself after each wait would make ever longer. */
const VISITS_MAX = 100;

/**
 * The functions of sdk/engine/src/promises.rs. The runtime sets them.
 *
 * @internal
 */
export const inspector = {} as {
  describeListeners(promise: Promise<unknown>, start: number): unknown[];
  observePromise(promise: Promise<unknown>, onSettled: () => void): boolean;
  tracePromises(tracer: ((promise: Promise<unknown>, isNew: boolean) => void) | null): void;
};

/**
 * Marks a callback that only passes its argument on. The value is an object whose `result` is the promise it settles.
 *
 * @internal
 */
export const SETTLES = Symbol("settles");

type Callback = Function & { [SETTLES]?: { result: Promise<unknown> } };

const nodes = new WeakMap<Promise<unknown>, Node>();

function nodeOf(promise: Promise<unknown>): Node {
  let node = nodes.get(promise);
  if (!node) nodes.set(promise, (node = new Node(promise)));
  return node;
}

/** A promise that depends on a wait, or that of the wait itself. */
class Node {
  readonly #promise: Promise<unknown>;
  isSettled: boolean;
  /** What to call when it settles or gets a listener. */
  readonly observers = new Set<() => void>();
  hasListeners = false;
  /** The number of listeners that have been read, including `#onSettled`. */
  #read = 0;
  /** `isJoin` is set for the result of `Promise.all` or `Promise.allSettled`. */
  #dependents: { node: Node; isJoin: boolean }[] = [];
  /** Whether a listener has no dependent, as that of an `async` generator. */
  #hasOtherListener = false;

  readonly #onSettled = () => {
    this.isSettled = true;
    this.#notify();
  };

  constructor(promise: Promise<unknown>) {
    this.#promise = promise;
    this.isSettled = !inspector.observePromise(promise, this.#onSettled);
    if (this.isSettled) return;
    // Both `then` and `await` read this property before they add their listener.
    const { constructor } = promise;
    Reflect.defineProperty(promise, "constructor", { configurable: true, get: () => (this.#notify(), constructor) });
  }

  #notify(): void {
    for (const observer of this.observers) observer();
  }

  /** Returns the pending dependents, or `undefined` if a listener needs the value in any case. */
  dependents(): Node[] | undefined {
    const listeners = inspector.describeListeners(this.#promise, this.#read);
    for (let index = 0; index < listeners.length; index += 3, this.#read++) {
      const target = listeners[index] as Promise<unknown> | Callback | undefined;
      if (target === this.#onSettled) continue;
      this.hasListeners = true;
      const forwarded = typeof target === "function" ? target[SETTLES]?.result : undefined;
      const settled = typeof target === "function" ? forwarded : target;
      const derived = forwarded ? undefined : (listeners[index + 2] as Promise<unknown> | undefined);
      if (settled) this.#dependents.push({ node: nodeOf(settled), isJoin: listeners[index + 1] as boolean });
      if (derived) this.#dependents.push({ node: nodeOf(derived), isJoin: false });
      this.#hasOtherListener ||= !settled && !derived;
    }
    // If one entrant of `Promise.all` fails, the others must still run to their ends.
    this.#hasOtherListener ||= this.#dependents.some(({ node, isJoin }) => isJoin && node.isSettled);
    this.#dependents = this.#dependents.filter(({ node }) => !node.isSettled);
    return this.#hasOtherListener ? undefined : this.#dependents.map(({ node }) => node);
  }
}

/**
 * Follows the dependents of one wait.
 *
 * @internal
 */
export class Dependents {
  readonly #promise: Promise<unknown>;
  readonly #onChange: () => void;
  readonly #observed = new Set<Node>();

  /** `onChange` is called whenever the last answer of {@link isAwaited} may have become wrong. */
  constructor(promise: Promise<unknown>, onChange: () => void) {
    this.#promise = promise;
    this.#onChange = onChange;
  }

  isAwaited(): boolean {
    this.stopObserving();
    const root = nodeOf(this.#promise);
    // The loop also visits the nodes that are added meanwhile.
    for (const node of this.#observed.add(root)) {
      node.observers.add(this.#onChange);
      const dependents = node.dependents();
      if (!dependents || (node !== root && !node.hasListeners)) return true;
      if (this.#observed.size + dependents.length > VISITS_MAX) return true;
      for (const dependent of dependents) this.#observed.add(dependent);
    }
    return false;
  }

  /** Whether the wait has listeners, but only such as have lost a race. */
  hasLost(): boolean {
    return !this.isAwaited() && nodeOf(this.#promise).hasListeners;
  }

  stopObserving(): void {
    for (const node of this.#observed) node.observers.delete(this.#onChange);
    this.#observed.clear();
  }
}
