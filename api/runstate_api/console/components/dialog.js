// The one dialog of the page, and the line that tells what became of something.
import { session } from '../lib/api.js';
import { h, set } from '../lib/html.js';

const dialog = document.querySelector('#dlg');
let from = null; // what had the focus before, and gets it back

export function openDialog(content, closed) {
  if (!dialog.open) from = document.activeElement;
  dialog.replaceChildren();
  set(dialog, content);
  dialog.returnValue = '';
  dialog.onclose = () => {
    closed?.(dialog.returnValue);
    if (from?.isConnected) from.focus();
  };
  if (!dialog.open) dialog.showModal();
  dialog.querySelector('[autofocus]')?.focus();
}
export const closeDialog = () => dialog.close();
export const dialogOpen = () => dialog.open;

let clearing = 0;
export function tell(text) {
  const line = document.querySelector('#say');
  line.textContent = text;
  clearTimeout(clearing);
  clearing = setTimeout(() => (line.textContent = ''), 8000);
}

/** Ask before harm: what happens, to whom, what does not happen. The button says the verb, and the safe answer has the
 *  focus. type: what must be typed first. field: {label, value, check(text)}; check gives what is wrong, or null.
 *  run(text): does it and says what was done. */
export function ask({ title, what, type, field, verb, keep, safe, run }) {
  const idempotencyKey = crypto.randomUUID(); // of the question: a double click or a repeat is one change
  const audit = h`<p class="note">Done with the key “${session.whoami.name ?? session.whoami.keyId}”.</p>`;
  const typed =
    type &&
    h`<label>Type <b class="id">${type}</b> to confirm<input type="text" autocomplete="off" spellcheck="false"
      data-typed="${type}"></label>`;
  const input =
    field &&
    h`<label>${field.label}<input type="text" inputmode="decimal" autocomplete="off" value="${field.value}"
      data-field></label>`;
  openDialog(h`<form data-question><h2 id="dlg-t">${title}</h2><ul
    class="what">${what.filter(Boolean).map((line) => h`<li>${line}</li>`)}</ul>${typed}${input}
<p class="badt" role="alert" id="dlg-e"></p>${audit}<div class="acts"><button type="button" class="btn"
  data-act="close" autofocus>${keep}</button><button class="btn ${safe ? 'prim' : 'danger'}" data-do
    ${type && 'disabled'}>${verb}</button></div></form>`);
  const [form, button, error] = ['form', '[data-do]', '#dlg-e'].map((selector) => dialog.querySelector(selector));
  form.addEventListener('input', ({ target }) => {
    if (target.dataset.typed) button.disabled = target.value !== target.dataset.typed;
  });
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    const text = form.querySelector('[data-field]')?.value.trim();
    error.textContent = field?.check(text) ?? '';
    if (error.textContent) return;
    button.disabled = true;
    try {
      tell(await run(text, idempotencyKey));
      dialog.close('done');
    } catch (refused) {
      error.textContent = refused.code
        ? `${refused.code}: ${refused.message}`
        : 'No answer. It may have been done; a repeat is safe.';
      button.disabled = false;
    }
  });
}
