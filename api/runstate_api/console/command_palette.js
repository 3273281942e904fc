// The command palette, which finds a page, run, queue, task or claim by name, and the list of keyboard shortcuts.
import { find } from './lib/api.js';
import { h, set } from './lib/html.js';
import { activeRuns, loadQueues, runName, taskName } from './lib/names.js';
import { closeDialog, openDialog } from './components/dialog.js';
import { to } from './components/widgets.js';

const SHOWN = 9;

/** Open the palette. views: [path, title, icon, letter]. */
export async function goTo(views) {
  let targets = views.map(([path, title]) => [to(path), title, 'page']);
  const list = (text) => {
    const found = targets.filter(([, name]) => name.toLowerCase().includes(text.toLowerCase())).slice(0, SHOWN);
    const id = /^(scp|tsk|msg|mbx)_/.exec(text)?.[1];
    if (id)
      found.unshift([to({ scp: 'runs', tsk: 'tasks', msg: 'messages', mbx: 'queues' }[id], text), text, 'ID']);
    return h`${found.map(([href, name, kind]) => h`<li data-key="${href}"><a href="${href}">${name}<span
      class="mut">${kind}</span></a></li>`)}`;
  };
  openDialog(
    h`<div class="pal"><h2 id="dlg-t" class="vh">Go to</h2><input type="search"
      aria-label="Search runs, tasks, claims, queues and pages" placeholder="Run, task, claim, queue or ID"
        data-pal autofocus><ul>${list('')}</ul><button class="btn quiet" data-act="signOut">Sign out</button></div>`,
  );
  const [input, ul] = [document.querySelector('[data-pal]'), document.querySelector('.pal ul')];
  input.addEventListener('input', () => set(ul, list(input.value)));
  ul.addEventListener('click', (event) => event.target.closest('a') && closeDialog());
  const [runs, mailboxes, holders] = await Promise.all([activeRuns(), loadQueues(), find('ops/holders')]);
  const held = (holders?.holders ?? []).flatMap(({ holds }) => holds);
  targets = [
    ...targets,
    ...runs.map((run) => [to('runs', run.id), runName(run.id), 'run']),
    ...mailboxes.map((mailbox) => [to('queues', mailbox.id), mailbox.name, 'queue']),
    ...held.filter((hold) => hold.kind === 'task').map((hold) => [to('tasks', hold.id), taskName(hold), 'task']),
    ...held
      .filter((hold) => hold.kind === 'claim')
      .map((hold) => [to('claims', hold.scopeId, hold.name), hold.name, 'claim']),
  ];
  if (ul.isConnected) set(ul, list(input.value));
}

export function keysHelp(views, on) {
  const keys = [
    ['/', 'Go to a run, task, claim or queue'], ...views.map(([, title, , letter]) => [`g ${letter}`, title]),
    ['j k', 'Next or previous row'], ['p', 'Pause or resume live updates'], ['t', 'Toggle dark mode'],
    ['?', 'Show keyboard shortcuts'],
  ];
  openDialog(h`<h2 id="dlg-t">Keyboard shortcuts</h2><div class="keys">${keys.map(([key, does]) => h`<div>${does}<kbd>${
    key}</kbd></div>`)}</div>
<label><input type="checkbox" data-keys ${on && 'checked'}> Enable single-key shortcuts</label><form method="dialog"
  class="acts"><button class="btn">Close</button></form>`);
}
