// From values to the page: templates that escape, and the one place that writes HTML.
// Keys, names and errors come from agents, so whatever is not itself an `h` result becomes text.

class Safe {
  constructor(html) {
    this.html = html;
  }
}
const escape = (text) => String(text).replace(/[&<>"']/g, (c) => `&#${c.charCodeAt()};`);
const put = (value) => {
  if (value == null || value === false) return '';
  if (value instanceof Safe) return value.html;
  return Array.isArray(value) ? value.map(put).join('') : escape(value);
};

/** A template whose values are escaped, but those that are `h` results themselves; null and false are nothing. */
export const h = (parts, ...values) => new Safe(parts.reduce((all, part, i) => all + put(values[i - 1]) + part));

const policy = globalThis.trustedTypes?.createPolicy('console', { createHTML: (html) => html });

/** Make the inside of an element what the template says, and touch only what differs: what has the focus, is open or
 *  was typed stays. */
export function set(element, template) {
  const fresh = document.createElement('template');
  fresh.innerHTML = policy ? policy.createHTML(put(template)) : put(template);
  children(element, fresh.content);
  for (const [name, size] of SIZES) {
    for (const sized of element.querySelectorAll(`[data-${name}]`)) size(sized.style, sized.dataset[name]);
  }
}

// Sizes go through the CSSOM, so that the policy can forbid style attributes.
const SIZES = [
  ['w', (style, value) => (style.width = `${value}%`)],
  ['x', (style, value) => (style.left = `${value}%`)],
  ['d', (style, value) => style.setProperty('--d', value)],
  ['rise', (style, value) => style.setProperty('--rise', value)],
];

const keyOf = (node) => node.dataset?.key ?? (node.id || undefined);
const alike = (a, b) => a.nodeType === b.nodeType && a.nodeName === b.nodeName;

function children(old, fresh) {
  const known = new Map();
  [...old.childNodes].forEach((node, place) => keyOf(node) && known.set(keyOf(node), { node, place }));
  const wanted = [...fresh.childNodes];
  // Rows do not jump: while somebody points at a list or is in it, they keep their places and new ones come last.
  if (known.size && old.matches?.('ol:hover, ul:hover, tbody:hover, :is(ol, ul, tbody):focus-within')) {
    const place = (node) => known.get(keyOf(node))?.place ?? 1e9;
    wanted.sort((a, b) => place(a) - place(b));
  }
  let at = old.firstChild;
  for (const node of wanted) {
    const key = keyOf(node);
    let match = key ? known.get(key)?.node : at && !keyOf(at) ? at : null;
    if (match && !alike(match, node)) match = null;
    if (!match) {
      old.insertBefore(node, at);
      continue;
    }
    if (match === at) at = at.nextSibling;
    else old.insertBefore(match, at);
    update(match, node);
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

// What the person changed and the page must not take back.
const THEIRS = { DETAILS: ['open'], INPUT: ['value', 'checked', 'type'], SELECT: ['value'], LI: ['aria-expanded'] };

function update(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  const theirs = ['style', 'tabindex', ...(THEIRS[old.nodeName] ?? [])];
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && !theirs.includes(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value && !theirs.includes(name)) old.setAttribute(name, value);
  }
  // The clock writes some texts, and what the pointer tells is not the template's.
  if (!['ago', 'left', 'theirs'].some((name) => name in old.dataset)) children(old, fresh);
}
