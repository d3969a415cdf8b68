// Element creation and in-place DOM patching.
//
// Untrusted text reaches the page only as text nodes or attribute values. The console never parses HTML, and the
// Trusted Types directives in the CSP enforce this.

const SVG = new Set(["svg", "path", "rect", "text"]);
const SVG_NAMESPACE = "http://www.w3.org/2000/svg";

/** Event handlers. They are set as properties so that `morph` can copy them. */
const HANDLERS = ["onclick", "onsubmit", "onchange", "oninput", "onkeydown"];

/**
 * Creates an element. In `properties`, functions become event handlers, `true` becomes a boolean attribute, and null,
 * undefined and false are omitted. Children may be nodes, strings, numbers or arrays of these.
 * @returns {any}
 */
export function h(name, properties, ...children) {
  const element = SVG.has(name) ? document.createElementNS(SVG_NAMESPACE, name) : document.createElement(name);
  for (const [key, value] of Object.entries(properties ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (typeof value === "function") element[key] = value;
    else element.setAttribute(key, value === true ? "" : String(value));
  }
  append(element, children);
  return element;
}

function append(element, children) {
  for (const child of children) {
    if (child === null || child === undefined || child === false) continue;
    if (Array.isArray(child)) append(element, child);
    else element.append(child instanceof Node ? child : document.createTextNode(String(child)));
  }
}

/**
 * Patches the live node `from` to match `to`. Only differences are applied, which preserves focus, selection, scroll
 * position and expanded `<details>` elements.
 */
export function morph(from, to) {
  if (from.nodeName !== to.nodeName || keyOf(from) !== keyOf(to)) {
    from.replaceWith(to);
    return;
  }
  if (from.nodeType === Node.TEXT_NODE) {
    if (from.data !== to.data) from.data = to.data;
    return;
  }
  if (from.nodeType !== Node.ELEMENT_NODE) return;
  // Do not overwrite the field that the user is editing.
  const isEditing = from === document.activeElement && from.matches("input, textarea, select");
  if (!isEditing) morphAttributes(from, to);
  for (const handler of HANDLERS) if (from[handler] !== to[handler]) from[handler] = to[handler];
  if (!isEditing) morphChildren(from, to);
}

function morphAttributes(from, to) {
  for (const name of new Set([...from.getAttributeNames(), ...to.getAttributeNames()])) {
    // The user decides whether a `<details>` element is expanded.
    if (name === "open") continue;
    const value = to.getAttribute(name);
    if (value === null) from.removeAttribute(name);
    else if (from.getAttribute(name) !== value) from.setAttribute(name, value);
  }
}

function morphChildren(from, to) {
  // Remove obsolete rows first. Moving the later rows past them would drop the focus and the text selection.
  const keys = new Set([...to.childNodes].map(keyOf));
  for (const child of [...from.childNodes]) if (keyOf(child) && !keys.has(keyOf(child))) child.remove();
  const keyed = new Map([...from.childNodes].filter(keyOf).map((child) => [keyOf(child), child]));
  let current = from.firstChild;
  for (const target of [...to.childNodes]) {
    const existing = keyOf(target) ? keyed.get(keyOf(target)) : current;
    if (!existing || (existing === current && keyOf(existing) !== keyOf(target))) {
      from.insertBefore(target, current);
      continue;
    }
    if (existing === current) current = current.nextSibling;
    else from.insertBefore(existing, current);
    morph(existing, target);
  }
  while (current) {
    const next = current.nextSibling;
    current.remove();
    current = next;
  }
}

/** Returns a node's `data-key`. Keyed elements keep their identity when siblings are inserted or reordered. */
function keyOf(node) {
  return node.nodeType === Node.ELEMENT_NODE ? node.getAttribute("data-key") : null;
}
