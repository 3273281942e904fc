// The page's modal dialog, the confirmation form, and toast notifications.
import { newIdempotencyKey, session } from '../../lib/api.js';
import { h, set, undirected } from '../../lib/html.js';

const dialog = document.querySelector('#dlg');
let from = null; // the element that regains the focus when the dialog closes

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
export const closeDialog = (result) => dialog.close(result); // 'done' refreshes the page
export const dialogOpen = () => dialog.open;

let clearing = 0;
export function toast(text) {
  const line = document.querySelector('#toast');
  line.textContent = undirected(text);
  clearTimeout(clearing);
  clearing = setTimeout(() => (line.textContent = ''), 8000);
}

/** Describe why a write has failed. */
export const failureText = (failure) =>
  failure.code
    ? undirected(`${failure.code}: ${failure.message}`)
    : 'The node did not respond. The change may have been applied; it is safe to retry.';

/** Ask the user to confirm an action. The dismiss button has the focus.
 *  what: the consequences. verb, keep: labels of the confirm and dismiss buttons. safe: the action is not destructive.
 *  type: text that the user must type first. fields: {label, value, mode, check(text, texts)}, where mode is the input
 *  mode and check returns an error or null, or {label, value, options} with options as [value, title].
 *  run(texts, idempotencyKey): performs the action and returns the text of the toast. */
export function confirmAction({ title, what, type, fields = [], verb, keep, safe, run }) {
  let idempotencyKey = newIdempotencyKey(); // one per request, so a double click or a retry applies once
  const audit = h`<p class="note">Using API key “${session.whoami.name ?? session.whoami.keyId}”.</p>`;
  const typed =
    type &&
    h`<label>Type <b class="id">${type}</b> to confirm<input type="text" autocomplete="off" spellcheck="false"
      data-typed="${type}"></label>`;
  const inputs = fields.map(({ label, value, options, mode = 'decimal' }) => options
    ? h`<label>${label}<select aria-label="${label}" data-field>${options.map(([option, title]) =>
      h`<option value="${option}" ${option === value && 'selected'}>${title}</option>`)}</select></label>`
    : h`<label>${label}<input type="text" inputmode="${mode}" autocomplete="off" value="${value}" data-field></label>`);
  openDialog(h`<form data-confirm><h2 id="dlg-t">${title}</h2><ul
    class="what">${what.filter(Boolean).map((line) => h`<li>${line}</li>`)}</ul>${typed}${inputs}
<p class="badt" role="alert" id="dlg-e"></p>${audit}<div class="acts"><button type="button" class="btn"
  data-act="close" autofocus>${keep}</button><button class="btn ${safe ? 'prim' : 'danger'}" data-do
    ${type && 'disabled'}>${verb}</button></div></form>`);
  const [form, button, error] = ['form', '[data-do]', '#dlg-e'].map((selector) => dialog.querySelector(selector));
  form.addEventListener('input', ({ target }) => {
    if (target.dataset.typed) button.disabled = target.value !== target.dataset.typed;
    else idempotencyKey = newIdempotencyKey();
  });
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    const texts = [...form.querySelectorAll('[data-field]')].map((input) => input.value.trim());
    error.textContent = fields.reduce((problem, field, i) => problem ?? field.check?.(texts[i], texts), null) ?? '';
    if (error.textContent) return;
    button.disabled = true;
    try {
      toast(await run(texts, idempotencyKey));
      dialog.close('done');
    } catch (failure) {
      error.textContent = failureText(failure);
      if (failure.status < 500) idempotencyKey = newIdempotencyKey(); // rejected, so the next request is a new one
      button.disabled = false;
    }
  });
}
