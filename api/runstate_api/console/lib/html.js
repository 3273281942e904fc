// Escaping HTML templates and DOM patching. This is the only module that writes HTML.
// Keys, names and errors come from agents, so every value is escaped unless it is itself an `h` result.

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

/** Template tag that escapes its values, except nested `h` results. null and false render as nothing. */
export const h = (parts, ...values) => new Safe(parts.reduce((all, part, i) => all + put(values[i - 1]) + part));

const spellOut = (text) => text.replace(/[^]/g, (unit) => `\\u${unit.charCodeAt().toString(16).padStart(4, '0')}`);

/** Spell out the characters that set the direction of text, with which an agent could make "004$" read as "$400". */
export const undirected = (text) => text.replace(/[\u202a-\u202e\u2066-\u2069]/g, spellOut);

// Control and invisible characters. Emoji and some scripts need a joiner or a variation selector after a character.
const HIDDEN = /(?![\n\t]|\r\n|(?<=[^\p{ASCII}\p{Cf}])(?:\u200c|\u200d|\ufe0f))[\p{Cc}\p{Cf}\p{DI}\p{Zl}\p{Zp}]/gu;

/** Spell out every character that a reader would not see, for a text that a person approves. */
export const visible = (text) => text.replace(HIDDEN, spellOut);

const policy = globalThis.trustedTypes?.createPolicy('console', { createHTML: (html) => html });

/** Patch an element's children to match a template. Only differences are applied, which preserves the focus, open
 *  sections and typed text. */
export function set(element, template) {
  const fresh = document.createElement('template');
  fresh.innerHTML = policy ? policy.createHTML(put(template)) : put(template);
  // Attributes keep their exact values, because actions send them to the cluster.
  const texts = document.createTreeWalker(fresh.content, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) texts.currentNode.data = undirected(texts.currentNode.data);
  children(element, fresh.content);
  for (const [name, size] of SIZES) {
    for (const sized of element.querySelectorAll(`[data-${name}]`)) size(sized.style, sized.dataset[name]);
  }
}

// Sizes are set through the CSSOM, because the Content Security Policy forbids style attributes.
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
  [...old.childNodes].forEach((node, index) => keyOf(node) && known.set(keyOf(node), { node, index }));
  const wanted = [...fresh.childNodes];
  // While a list is hovered or focused, existing rows keep their order and new rows are appended. A row that the user
  // has opened stays below the one that it belongs to.
  if (known.size && old.matches?.('ol:hover, ul:hover, tbody:hover, :is(ol, ul, tbody):focus-within')) {
    const index = (node) => (known.get(keyOf(node)) ?? known.get(keyOf(node)?.replace(/\/opened$/, '')))?.index ?? 1e9;
    wanted.sort((a, b) => index(a) - index(b));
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

// Attributes that the user controls. A refresh must not reset them.
const USER_ATTRIBUTES = {
  DETAILS: ['open'], INPUT: ['value', 'checked', 'type'], SELECT: ['value'], LI: ['aria-expanded'],
};

function update(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  const preserved = ['style', 'tabindex', ...(USER_ATTRIBUTES[old.nodeName] ?? [])];
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && !preserved.includes(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value && !preserved.includes(name)) old.setAttribute(name, value);
  }
  // Leave content that other code maintains: ages, countdowns and elements marked `data-preserve`.
  if (!['ago', 'left', 'preserve'].some((name) => name in old.dataset)) children(old, fresh);
}
