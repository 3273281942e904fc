// The command palette, which finds a page, run, queue, task or claim by name, key or ID, and the list of shortcuts.
import { get } from './lib/api.js';
import { h, set } from './lib/html.js';
import { activeRoots, loadQueues, nameAndKey, taskName } from './lib/names.js';
import { contains, scan } from './lib/scan.js';
import { closeDialog, openDialog } from './components/common/dialog.js';
import { to } from './components/common/widgets.js';

const SHOWN = 9;
const RECENT_RUNS = 200; // found by a part of their name or key; older runs only by all of it
const JOBS_READ = 200; // more than are shown, so that "ticket 1" is not lost among the labels that contain it
const TYPING_MS = 250;

const runTarget = (run) => [to('runs', run.id), nameAndKey(run) || run.id, `${run.effective.toLowerCase()} run`];
const newestRuns = (filter, wanted, stopped) =>
  scan('scopes', 'scopes', { ...filter, order: 'newest', excludeGroups: true }, wanted, { stopped });

/** The oldest unfinished jobs whose label or key contains a text, shortest name first. */
async function unfinishedJobs(search, stopped) {
  const found = await scan('tasks', 'tasks', { search }, JOBS_READ, { requests: Infinity, stopped }).catch(() => null);
  const targets = (found?.rows ?? []).map((task) => [to('tasks', task.id), taskName(task), 'job']);
  return targets.sort(([, a], [, b]) => a.length - b.length);
}

/** The active top-level runs, queues, held tasks and claims, and recent runs, as [link, name, kind]. */
async function recordTargets() {
  const [{ roots }, recent, mailboxes, { holders }] = await Promise.all([
    activeRoots(), newestRuns({}, RECENT_RUNS), loadQueues(), get('ops/holders'),
  ]);
  const held = holders.flatMap(({ holds }) => holds);
  return [
    ...roots.map(runTarget),
    ...mailboxes.map((mailbox) => [to('queues', mailbox.id), mailbox.name, 'queue']),
    ...held.filter((hold) => hold.kind === 'task').map((hold) => [to('tasks', hold.id), taskName(hold), 'job']),
    ...held
      .filter((hold) => hold.kind === 'claim')
      .map((hold) => [to('claims', hold.scopeId, hold.name), hold.name, 'claim']),
    ...recent.rows.map(runTarget),
  ];
}

/** Open the palette. views: [path, title, icon, letter]. */
export async function goTo(views) {
  const pages = [...views, ['spending', 'Spending'], ['storage', 'Storage']];
  let targets = pages.map(([path, title]) => [to(path), title, 'page']);
  let exact = { text: '', targets: [], jobs: [] }; // the last search on the node
  const matches = (text) => {
    const id = /^(scp|tsk|msg|mbx)_/.exec(text)?.[1];
    const named = [...targets.filter(([, name]) => contains(name, text)), ...(exact.text === text ? exact.jobs : [])];
    return [
      ...(id ? [[to({ scp: 'runs', tsk: 'tasks', msg: 'messages', mbx: 'queues' }[id], text), text, 'ID']] : []),
      ...(exact.text === text ? exact.targets : []),
      ...named.sort(([, a], [, b]) => (b === text) - (a === text)),
    ];
  };
  const list = (typed) => {
    const text = typed.trim();
    const found = matches(text);
    if (!found.length) {
      const status = exact.text === text ? 'none found' : 'searching…';
      found.push([to('runs', { key: text }), `Runs with the key ${text}`, status]);
    }
    return h`${[...new Map(found.map((one) => [one[0], one])).values()].slice(0, SHOWN).map(([href, name, kind]) =>
      h`<li data-key="${href}"><a href="${href}">${name}<span class="mut">${kind}</span></a></li>`)}`;
  };
  openDialog(
    h`<div class="pal"><h2 id="dlg-t" class="vh">Go to</h2><input type="search"
      aria-label="Search runs, jobs, claims, queues and pages" placeholder="Run, job, claim, queue or ID"
        data-pal autofocus><ul>${list('')}</ul><button class="btn quiet" data-act="signOut">Sign out</button></div>`,
  );
  const [input, ul] = [document.querySelector('[data-pal]'), document.querySelector('.pal ul')];
  /** Find unfinished jobs, and the newest run with this key or else this name, unless the user has typed on. */
  async function search(text) {
    const stopped = () => !text || !input.checkVisibility() || input.value.trim() !== text;
    if (stopped()) return;
    const jobs = unfinishedJobs(text, stopped);
    let runs = [];
    for (const filter of [{ key: text }, { name: text }]) {
      if (!runs.length && !stopped()) runs = (await newestRuns(filter, 1, stopped).catch(() => null))?.rows ?? [];
    }
    const found = { text, targets: runs.map(runTarget), jobs: await jobs };
    if (stopped()) return;
    exact = found;
    set(ul, list(input.value));
  }
  input.addEventListener('input', () => {
    set(ul, list(input.value));
    setTimeout(search, TYPING_MS, input.value.trim());
  });
  ul.addEventListener('click', (event) => event.target.closest('a') && closeDialog());
  const loaded = recordTargets().then((more) => {
    targets = [...targets, ...more];
    if (ul.isConnected) set(ul, list(input.value));
  });
  // Enter opens the first match. If there is none yet, it waits for the searches.
  input.addEventListener('keydown', async (event) => {
    if (event.key !== 'Enter') return;
    event.preventDefault();
    const text = input.value.trim();
    if (!matches(text).length) await Promise.allSettled([loaded]);
    if (!matches(text).length && exact.text !== text) await search(text);
    if (input.checkVisibility() && input.value.trim() === text) ul.querySelector('a').click();
  });
  await loaded;
}

export function keysHelp(views, on) {
  const keys = [
    ['/', 'Go to a run, job, claim or queue'], ...views.map(([, title, , letter]) => [`g ${letter}`, title]),
    ['j k', 'Next or previous row'], ['p', 'Pause or resume live updates'], ['t', 'Toggle dark mode'],
    ['?', 'Show keyboard shortcuts'],
  ];
  openDialog(h`<h2 id="dlg-t">Keyboard shortcuts</h2><div class="keys">${keys.map(([key, does]) => h`<div>${does}<kbd>${
    key}</kbd></div>`)}</div>
<label><input type="checkbox" data-keys ${on && 'checked'}> Enable single-key shortcuts</label><form method="dialog"
  class="acts"><button class="btn">Close</button></form>`);
}
