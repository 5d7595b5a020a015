// Describes elements, and patches the document to match. An element that stays is never replaced, so focus, selection
// and scroll positions survive a refresh. A string only ever becomes a text node or an attribute's value.

/**
 * Attributes by name, and: `key`, an element's identity among its siblings; `on..`, event handlers; `style`, an object
 * of CSS properties; `mount`, called once the element is in the document.
 * @typedef {{ key?: string, mount?: (element: any) => void, [name: string]: unknown }} Props
 * @typedef {ElementView | string} View
 * @typedef {View | number | false | null | undefined | Child[]} Child
 */

const SVG = "http://www.w3.org/2000/svg";
/** The user changes these too, so they are compared with the element and not with the last view. */
const LIVE_PROPERTIES = new Set(["value", "checked", "indeterminate"]);

class ElementView {
  /**
   * @param {string} tag
   * @param {Props} props
   * @param {View[]} children
   */
  constructor(tag, props, children) {
    this.tag = tag;
    this.props = props;
    this.children = children;
  }
}

/** @type {WeakMap<Node, ElementView>} */
const rendered = new WeakMap();
/** @type {(() => void)[]} */
const mounts = [];
let draw = () => {};
let isScheduled = false;

/**
 * Describes an element. `selector` is a tag with classes, such as `td.number`.
 * @param {string} selector
 * @param {Props | Child} [first] Its attributes, or its first child.
 * @param {Child[]} rest
 */
export function h(selector, first, ...rest) {
  const [tag, ...classes] = selector.split(".");
  const hasProps = first instanceof Object && !Array.isArray(first) && !(first instanceof ElementView);
  const props = /** @type {Props} */ (hasProps ? first : {});
  const names = [...classes, props.class].filter(Boolean).join(" ");
  return new ElementView(
    tag,
    { ...props, class: names || null },
    flatten(hasProps ? rest : [/** @type {Child} */ (first), ...rest]),
  );
}

/**
 * Keeps the children of `root` equal to `view()`: after each event handler, and after each `redraw()`.
 * @param {Element} root
 * @param {() => Child} view
 */
export function attach(root, view) {
  draw = () => {
    patchChildren(root, flatten([view()]));
    for (const mount of mounts.splice(0)) mount();
  };
  draw();
}

/** Draws once before the next frame, however often it is called. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  requestAnimationFrame(() => {
    isScheduled = false;
    draw();
  });
}

/**
 * An absent child becomes an empty text, so that its siblings keep their positions.
 * @param {Child[]} children
 * @returns {View[]}
 */
function flatten(children) {
  return children.flatMap((child) => {
    if (Array.isArray(child)) return flatten(child);
    if (child === null || child === undefined || child === false) return "";
    return typeof child === "number" ? String(child) : child;
  });
}

/**
 * @param {Element} parent
 * @param {View[]} views
 */
function patchChildren(parent, views) {
  const old = [...parent.childNodes];
  const keyed = new Map(old.map((node) => [rendered.get(node)?.props.key, node]));
  const unkeyed = old.filter((node) => rendered.get(node)?.props.key === undefined).reverse();
  const nodes = views.map((view) => {
    const key = typeof view === "string" ? undefined : view.props.key;
    const node = key === undefined ? unkeyed.pop() : keyed.get(key);
    keyed.delete(key);
    return typeof view === "string" ? patchText(node, view) : patchElement(parent, node, view);
  });
  const kept = new Set(nodes);
  for (const node of old) if (!kept.has(node)) node.remove();
  arrange(parent, nodes);
}

/**
 * Puts nodes in order. Moving a node would take its focus, so the others move around the one that has it.
 * @param {Element} parent
 * @param {ChildNode[]} nodes
 */
function arrange(parent, nodes) {
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next || node.contains(document.activeElement)) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * @param {ChildNode | undefined} node
 * @param {string} text
 * @returns {ChildNode}
 */
function patchText(node, text) {
  if (!(node instanceof Text)) return new Text(text);
  if (node.data !== text) node.data = text;
  return node;
}

/**
 * @param {Element} parent
 * @param {ChildNode | undefined} node
 * @param {ElementView} view
 * @returns {ChildNode}
 */
function patchElement(parent, node, view) {
  const element = node instanceof Element && node.localName === view.tag ? node : create(parent, view);
  const before = rendered.get(element);
  if (before === view) return element;
  rendered.set(element, view);
  // A `select` can only take the value of an option that it has.
  patchChildren(element, view.children);
  for (const name of Object.keys({ ...before?.props, ...view.props })) {
    setProp(element, name, view.props[name], before?.props[name]);
  }
  return element;
}

/**
 * @param {Element} parent
 * @param {ElementView} view
 */
function create(parent, { tag, props: { mount } }) {
  const isSvg = tag === "svg" || parent instanceof SVGElement;
  const element = isSvg ? document.createElementNS(SVG, tag) : document.createElement(tag);
  if (mount) mounts.push(() => mount(element));
  return element;
}

/**
 * @param {Element} element
 * @param {string} name
 * @param {unknown} value
 * @param {unknown} before
 */
function setProp(element, name, value, before) {
  if (name === "key" || name === "mount") return;
  if (LIVE_PROPERTIES.has(name)) {
    if (Reflect.get(element, name) !== value) Reflect.set(element, name, value ?? "");
  } else if (name.startsWith("on")) {
    if (!before) element.addEventListener(name.slice(2), dispatch);
  } else if (name === "style") {
    const { style } = /** @type {HTMLElement} */ (element);
    for (const property of Object.keys(before ?? {})) style.removeProperty(property);
    for (const [property, setting] of Object.entries(value ?? {})) style.setProperty(property, setting);
  } else if (value !== before) {
    const isAbsent = value === null || value === undefined || (value === false && !name.startsWith("aria-"));
    if (isAbsent) element.removeAttribute(name);
    else element.setAttribute(name, String(value));
  }
}

/** @param {Event} event */
function dispatch(event) {
  const handler = rendered.get(/** @type {Node} */ (event.currentTarget))?.props[`on${event.type}`];
  if (typeof handler === "function") handler(event);
  redraw();
}
