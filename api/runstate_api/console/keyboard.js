// Keyboard shortcuts. The run tree, the tabs and the timeline are one Tab stop each and are navigated with arrow keys.
import { dialogOpen } from './components/common/dialog.js';

const $$ = (selector, element = document) => [...element.querySelectorAll(selector)];
const G_MS = 1200; // time allowed between `g` and the letter of a view

let on = localStorage.getItem('keys') !== 'off';
export const singleKeys = () => on;
export const switchKeys = (to) => localStorage.setItem('keys', (on = to) ? 'on' : 'off');

function rove(from, to) {
  if (!to) return;
  from.tabIndex = -1;
  to.tabIndex = 0;
  to.focus();
}

const ARROW_HANDLERS = {
  '[role=treeitem]'(item, key) {
    const shown = $$('[role=treeitem]').filter((one) => one.offsetParent);
    const [i, expanded] = [shown.indexOf(item), item.ariaExpanded];
    if ((key === 'ArrowRight' && expanded === 'false') || (key === 'ArrowLeft' && expanded === 'true')) {
      item.ariaExpanded = String(key === 'ArrowRight');
      return;
    }
    const parent = item.parentElement.closest('[role=treeitem]');
    rove(
      item,
      { ArrowDown: shown[i + 1], ArrowUp: shown[i - 1], ArrowRight: expanded && shown[i + 1], ArrowLeft: parent }[key],
    );
  },
  '[role=tab]'(tab, key) {
    const tabs = $$('[role=tab]');
    tabs.at((tabs.indexOf(tab) + (/Left|Up/.test(key) ? -1 : 1)) % tabs.length).click();
  },
  '.seg, .dia'(mark, key) {
    const lanes = $$('.marks div, .lane');
    const own = $$('.seg, .dia', mark.parentElement);
    const [lane, i] = [lanes.indexOf(mark.parentElement), own.indexOf(mark)];
    const far = (one) => Math.abs(one.dataset.x - mark.dataset.x);
    const beside = (step) => {
      for (let at = lane + step; lanes[at]; at += step) {
        const near = $$('.seg, .dia', lanes[at]).sort((a, b) => far(a) - far(b))[0];
        if (near) return near;
      }
      return null;
    };
    rove(mark, { ArrowRight: own[i + 1], ArrowLeft: own[i - 1], ArrowDown: beside(1), ArrowUp: beside(-1) }[key]);
  },
  '.pal *'(at, key) {
    const stops = $$('[data-pal], .pal a');
    if (/Up|Down/.test(key)) stops.at((stops.indexOf(at) + (key === 'ArrowUp' ? -1 : 1)) % stops.length).focus();
  },
};

/** Install the key handler. actions: {goTo, help, live, theme}. views: [path, title, icon, letter]. */
export function listen(actions, views) {
  let g = 0;
  document.addEventListener('keydown', (event) => {
    const { key, target } = event;
    const handle = (action) => {
      event.preventDefault();
      action?.();
    };
    if ((event.ctrlKey || event.metaKey) && key === 'k') return handle(actions.goTo);
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const typing = target.matches('select, textarea, input:not([type=radio], [type=checkbox])');
    const walk = key.startsWith('Arrow') && Object.keys(ARROW_HANDLERS).find((selector) => target.matches(selector));
    if (walk && !(typing && /Left|Right/.test(key))) return handle(() => ARROW_HANDLERS[walk](target, key));
    if (key === 'Enter' && target.matches('[role=treeitem]')) return handle(() => target.click());
    if (!on || typing || dialogOpen() || !document.querySelector('.nav')) return;
    const view = Date.now() - g < G_MS && views.find(([, , , letter]) => letter === key);
    g = 0;
    if (view) return handle(() => (location.hash = `#/${view[0]}`));
    const rows = $$('main .key');
    const at = rows.indexOf(document.activeElement);
    const single = {
      '/': actions.goTo, '?': actions.help, p: actions.live, t: actions.theme, g: () => (g = Date.now()),
      j: () => (rows[at + 1] ?? rows[at])?.focus(), k: () => rows[Math.max(at - 1, 0)]?.focus(),
    };
    if (single[key]) handle(single[key]);
  });
}
