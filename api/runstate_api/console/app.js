// The page: which view is shown, when it is made anew, and what its buttons do.
// A view has `load(args, query)`, which asks the API, and `show(data, args, query)`, which makes the page of it.
// It is made anew when something happened in the space, at most every second, and now and then for what no event tells.
import { find, keyEntered, session, signIn, signOut } from './lib/api.js';
import { now, tick } from './lib/clock.js';
import { follow, forget, stream, unfollow } from './lib/event_stream.js';
import { set } from './lib/html.js';
import { finished, forgetRate } from './lib/throughput.js';
import { attention, countNeeds } from './components/alerts.js';
import { questions } from './components/confirmations.js';
import { closeDialog, tell } from './components/dialog.js';
import { signInPage } from './components/onboarding.js';
import { capacity } from './views/capacity.js';
import { claim } from './views/claim.js';
import { cluster } from './views/cluster.js';
import { events } from './views/events.js';
import { enterOperator, forgetOperator, handOver } from './views/operator.js';
import { overview } from './views/overview.js';
import { queue } from './views/queue.js';
import { queues } from './views/queues.js';
import { run } from './views/run.js';
import { runs } from './views/runs.js';
import { message, task } from './views/task.js';
import { goTo, keysHelp } from './command_palette.js';
import { listen, singleKeys, switchKeys } from './keyboard.js';
import { failed, frame, loading, NAV } from './layout.js';

const ROUTES = { '': overview, runs, queues, capacity, events, cluster, tasks: task, messages: message, claims: claim };
const ONE_OF = { runs: run, queues: queue };
const APART_MS = 1000; // between two looks while things happen, or several times as long as one takes
const APART_LOOKS = 4;
const IDLE_MS = 6000; // and while nothing does: renewals and what time brings are no events
const SKELETON_MS = 300;
const SILENT_MS = 16000; // the stream says something every 10 s

const app = document.querySelector('#app');
const page = { live: true, lost: false, needs: 0, others: [], shownAt: 0 };
let place = null; // what is shown: {first, args, query, path, view, data, error}
let looked = 0; // when the last look ended
let took = 0; // how long it took
let looking = false;
let wanted = false; // something happened since the last look began

function where() {
  const [path, query] = location.hash.slice(2).split(/\?(.*)/);
  const [first, ...args] = path.split('/').map(decodeURIComponent);
  const known = first in ROUTES ? first : '';
  const view = (args.length && ONE_OF[known]) || ROUTES[known];
  return { first: known, args, path, view, query: Object.fromEntries(new URLSearchParams(query)) };
}

function draw() {
  if (!session.whoami) return;
  const { view, data, error, args, query, first, path } = place;
  app.className = '';
  const content = error ? failed(error) : data ? view.show(data, args, query) : loading();
  set(app, frame(content, first, path, page));
  document.title = `${view.title(args)} · ${session.whoami.spaceName} · runstate`;
  tick();
}

/** Ask the API for what is shown, and show it. What was there stays until then, also when there is no answer. */
async function look() {
  const here = place;
  const turn = (here.turn = (here.turn ?? 0) + 1);
  const began = Date.now();
  [looking, wanted] = [true, false];
  try {
    const [data, needed] = await Promise.all([here.view.load(here.args, here.query), attention()]);
    if (here.turn !== turn) return; // a later look was faster
    page.needs = countNeeds(needed);
    Object.assign(here, { data, error: null });
    page.shownAt = now();
    page.lost = false;
  } catch (error) {
    if (error.status === 401) return leave('No space knows this key any more. It was revoked or has expired.');
    if (!error.status && !(error instanceof TypeError || error.name === 'TimeoutError')) console.error(error);
    page.lost = !error.status;
    if (!here.data || error.status === 404 || error.status === 403) here.error = error;
  } finally {
    [looking, looked, took] = [false, Date.now(), Date.now() - began];
  }
  if (here === place) draw();
}

/** A new page takes the focus to its heading; another tab or filter of the same page does not. */
async function visit() {
  const [before, first] = [place, place === null];
  place = where();
  const same = before?.path === place.path;
  if (same) Object.assign(place, { data: before.data });
  const here = place;
  const late = setTimeout(() => here === place && !here.data && draw(), SKELETON_MS);
  await look();
  clearTimeout(late);
  if (here !== place) return;
  if (same) document.querySelector('[role=tab][aria-selected=true]:not(:focus)')?.focus({ preventScroll: true });
  else {
    scrollTo(0, 0);
    if (!first) document.querySelector('h1')?.focus({ preventScroll: true });
  }
}

/** New rows come in only at the top, and never under the pointer or the focus. */
function bring() {
  if (!place?.data || !place.view.hear) return;
  const count = place.view.hear(place.data, place.query);
  const [feed, newer] = [document.querySelector('#feed'), document.querySelector('#newer')];
  if (!count) return;
  if (page.live && scrollY < 200 && !feed?.matches(':hover, :focus-within')) return draw();
  newer.hidden = false;
  newer.textContent = `Show ${count} new`;
}

function begin() {
  follow({
    heard(fresh) {
      wanted = true;
      finished(fresh);
      bring();
    },
    opened(lost) {
      wanted = true;
      if (lost) tell('Events between were not seen: they are past what is kept.');
      if (place?.data && place.view.hear) look();
    },
  });
  find('ops/cluster').then((cluster) => {
    page.others = (cluster?.members ?? []).filter((one) => one.url && one.id !== cluster.node).map((one) => one.url);
  }, () => {});
}

setInterval(() => {
  if (!session.whoami || document.hidden) return;
  const lost = page.lost || Date.now() - session.heard > SILENT_MS;
  if (lost !== page.lost) [page.lost] = [lost, draw()];
  if (!page.live) return;
  if (!page.lost) tick();
  const due = Date.now() - looked > Math.max(wanted ? APART_MS : IDLE_MS, took * APART_LOOKS);
  if (!looking && due && !(place.view.hear && place.data)) look();
}, 500);

document.addEventListener('visibilitychange', () => {
  if (!session.whoami) return;
  if (document.hidden) unfollow();
  else begin();
});

// ---------------------------------------------------------------- who looks

function leave(error = '') {
  signOut();
  forgetOperator();
  forget();
  forgetRate();
  place = null;
  app.className = 'bare';
  document.title = 'Sign in · runstate';
  app.replaceChildren();
  set(app, signInPage(error));
  document.querySelector('#k').focus();
}

async function enter(key) {
  const said = document.querySelector('#k-e');
  try {
    await signIn(key);
  } catch (error) {
    const words =
      error.status === 401
        ? 'No space knows this key. It may be revoked or expired.'
        : error.status
          ? error.message
          : 'The node did not answer.';
    if (!said) return leave(words);
    said.textContent = words;
    document.querySelector('#k').ariaInvalid = 'true';
    return document.querySelector('#k').focus();
  }
  app.replaceChildren();
  begin();
  return visit();
}

// ---------------------------------------------------------------- buttons and fields

const deeds = {
  ...questions,
  goTo: () => goTo(NAV),
  help: () => keysHelp(NAV, singleKeys()),
  close: closeDialog,
  retry: look,
  handOver,
  forgetOperator() {
    forgetOperator();
    look();
  },
  signOut() {
    closeDialog();
    leave();
  },
  live() {
    page.live = !page.live;
    if (page.live) look();
    else draw();
  },
  newer() {
    scrollTo(0, 0);
    draw();
  },
  theme() {
    const root = document.documentElement;
    const dark = root.dataset.theme
      ? root.dataset.theme === 'dark'
      : matchMedia('(prefers-color-scheme: dark)').matches;
    localStorage.setItem('theme', (root.dataset.theme = dark ? 'light' : 'dark'));
  },
  query(name, value) {
    location.hash = `#/${place.path}?${new URLSearchParams({ ...place.query, [name]: value })}`;
  },
};

async function copy(button) {
  const text = button.closest('.code').querySelector('pre');
  try {
    await navigator.clipboard.writeText(text.textContent);
    tell('Copied.');
  } catch {
    getSelection().selectAllChildren(text);
  }
}

document.addEventListener('click', async ({ target }) => {
  const [button, item] = [target.closest('[data-act]'), target.closest('[role=treeitem]')];
  if (button?.dataset.act === 'copy') return copy(button);
  if (button) {
    const { act, args } = button.dataset;
    if (act in questions && page.lost) return tell('Not connected: nothing can be changed now.');
    try {
      await deeds[act](...JSON.parse(args ?? '[]'));
    } catch (error) {
      tell(error.status ? `${error.code}: ${error.message}` : 'The node did not answer.');
    }
  } else if (target.id === 'dlg') closeDialog();
  else if (item && item.ariaExpanded && target.closest('.tog'))
    item.ariaExpanded = String(item.ariaExpanded !== 'true');
  else if (item) location.hash = `#/runs/${item.dataset.run}`;
});
for (const type of ['pointerover', 'focusin']) {
  document.addEventListener(type, ({ target }) => {
    const told = target.closest?.('[data-tip]');
    if (told) document.querySelector('#tip').textContent = told.dataset.tip;
  });
}
document.addEventListener('input', ({ target }) => {
  const filter = target.closest('[data-filter]');
  if (target.dataset.keys != null) switchKeys(target.checked);
  if (target.dataset.show != null) document.querySelector('#k').type = target.checked ? 'text' : 'password';
  if (!filter) return;
  const given = [...new FormData(filter)].filter(([, value]) => value);
  history.replaceState(null, '', `#/events?${new URLSearchParams(given)}`);
  visit();
});
document.addEventListener('submit', (event) => {
  if (event.target.matches('[data-filter], [data-login], [data-operator]')) event.preventDefault();
  if (event.target.matches('[data-operator]')) {
    enterOperator(event.target.elements.key.value.trim());
    look();
  }
  if (event.target.matches('[data-login]')) enter(document.querySelector('#k').value.trim());
});
document.querySelector('#dlg').addEventListener('close', ({ target }) => target.returnValue === 'done' && look());
addEventListener('hashchange', () => session.whoami && visit());
listen(deeds, NAV);

if (keyEntered()) enter(keyEntered());
else leave();
