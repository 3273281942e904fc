// Entry point: routing, refreshing, sign-in and event handlers.
// A view has `load(args, query)`, which calls the API, and `show(data, args, query)`, which renders the result.
// It can also have `poll(data)`, which updates the data between refreshes and returns whether that has changed.
// The current view is refreshed after an event, at most once a second, and periodically for changes without events.
import { get, session, signIn, signOut, storedKey } from './lib/api.js';
import { now, tick } from './lib/clock.js';
import { resetStream, subscribe, unsubscribe } from './lib/event_stream.js';
import { set, undirected } from './lib/html.js';
import { cacheCreated } from './lib/names.js';
import { expireScans } from './lib/scan.js';
import { countFinished, resetThroughput } from './lib/throughput.js';
import { countAlerts, expireAlerts, fetchAlerts } from './components/common/alerts.js';
import { confirmations } from './components/common/confirmations.js';
import { closeDialog, toast } from './components/common/dialog.js';
import { signInPage } from './components/common/onboarding.js';
import { to } from './components/common/widgets.js';
import { capacity } from './views/capacity.js';
import { claim } from './views/claim.js';
import { cluster } from './views/cluster.js';
import { events } from './views/events.js';
import { clearOperatorKey, setOperatorKey, transferLeadership } from './views/operator.js';
import { overview } from './views/overview.js';
import { queue } from './views/queue.js';
import { queues } from './views/queues.js';
import { run } from './views/run.js';
import { runs } from './views/runs.js';
import { spending } from './views/spending.js';
import { storage } from './views/storage.js';
import { message, task } from './views/task.js';
import { goTo, keysHelp } from './command_palette.js';
import { listen, singleKeys, switchKeys } from './keyboard.js';
import { failed, layout, loading, NAV } from './layout.js';

const ROUTES = {
  '': overview, runs, queues, capacity, spending, storage, events, cluster,
  tasks: task, messages: message, claims: claim,
};
const DETAIL_VIEWS = { runs: run, queues: queue };
const REFRESH_MS = 1000; // minimum refresh interval while events arrive
const REFRESH_FACTOR = 4; // the interval is also at least this many times the duration of the last refresh
const IDLE_MS = 6000; // refresh interval without events; lease renewals, for example, emit none
const SKELETON_MS = 300;
const TYPING_MS = 200; // pause after which a filter applies
const SILENT_MS = 16000; // the event stream sends a heartbeat every 10 s

const app = document.querySelector('#app');
const page = { live: true, lost: false, alerts: 0, others: [], shownAt: 0 };
let route = null; // the current route: {first, args, query, path, view, data, error}
let refreshedAt = 0; // when the last refresh ended
let refreshMs = 0; // how long it took
let refreshing = false;
let typing = null; // the timer that applies a filter
let dirty = false; // an event has arrived since the last refresh began

/** Decode a part of a path. One that is malformed stays as it is, and the node then rejects it. */
function decodePart(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

function parseRoute() {
  const [path, query] = location.hash.slice(2).split(/\?(.*)/);
  const [first, ...args] = path.split('/').map(decodePart);
  const known = Object.hasOwn(ROUTES, first) ? first : '';
  const view = (args.length && DETAIL_VIEWS[known]) || ROUTES[known];
  return { first: known, args, path, view, query: Object.fromEntries(new URLSearchParams(query)) };
}

function draw() {
  if (!session.whoami) return;
  const { view, data, error, args, query, first, path } = route;
  app.className = '';
  const content = error ? failed(error) : data ? view.show(data, args, query) : loading();
  set(app, layout(content, first, path, page));
  document.title = `${view.title(args)} · ${session.whoami.spaceName} · runstate`;
  tick();
}

/** Reload and render the current view. The old content stays on screen while loading, and if the request fails. */
async function refresh() {
  const here = route;
  const sequence = (here.sequence = (here.sequence ?? 0) + 1);
  const began = Date.now();
  [refreshing, dirty] = [true, false];
  try {
    const [data, alertReport] = await Promise.all([here.view.load(here.args, here.query), fetchAlerts()]);
    if (here.sequence !== sequence) return; // a later refresh has superseded this one
    page.alerts = countAlerts(alertReport);
    Object.assign(here, { data, error: null });
    page.shownAt = now();
    page.lost = false;
  } catch (error) {
    if (error.status === 401) return showSignIn('Signed out: the API key was revoked or has expired.');
    if (!error.status && !(error instanceof TypeError || error.name === 'TimeoutError')) console.error(error);
    page.lost = !error.status;
    if (!here.data || error.status === 404 || error.status === 403) here.error = error;
  } finally {
    [refreshing, refreshedAt, refreshMs] = [false, Date.now(), Date.now() - began];
  }
  if (here !== route) return;
  draw();
  if (!here.error) showNewEvents(); // those that arrived while the view was loading
}

/** Show the route in the URL. A new page moves the focus to its heading; a change of tab or filter does not.
 *  typed: the URL was changed by the filter form, whose fields must then stay as they are. */
async function visit(typed = false) {
  clearTimeout(typing);
  const [before, first] = [route, route === null];
  route = parseRoute();
  const same = before?.path === route.path;
  expireScans(same);
  if (same) Object.assign(route, { data: before.data });
  const here = route;
  const late = setTimeout(() => here === route && !here.data && draw(), SKELETON_MS);
  await refresh();
  clearTimeout(late);
  if (here !== route) return;
  if (typed && same) return;
  for (const field of document.querySelectorAll('[data-filter] [data-value]')) field.value = field.dataset.value;
  if (same && before.query.tab !== here.query.tab)
    document.querySelector('[role=tab][aria-selected=true]:not(:focus)')?.focus({ preventScroll: true });
  else if (same && ['cursor', 'page'].some((name) => before.query[name] !== here.query[name]))
    document.querySelector('[data-filter]')?.scrollIntoView({ block: 'center' });
  else if (!same) {
    scrollTo(0, 0);
    if (here.query.state === 'DECLINED') document.querySelector('[data-filter]')?.scrollIntoView(); // from an alert
    if (!first) document.querySelector('h1')?.focus({ preventScroll: true });
  }
}

/** Add streamed events to the feed, or offer a button if the user has paused, scrolled, or is using the feed. */
function showNewEvents() {
  if (!route?.data || !route.view.takeStreamed) return;
  const count = route.view.takeStreamed(route.data, route.query);
  const [feed, newer] = [document.querySelector('#feed'), document.querySelector('#newer')];
  if (!count) return;
  if (page.live && scrollY < 200 && !feed?.matches(':hover, :focus-within')) return draw();
  newer.hidden = false;
  newer.textContent = `Show ${count} new`;
}

async function poll() {
  const here = route;
  const hasChanged = here.data && !here.error && (await here.view.poll?.(here.data));
  if (hasChanged && here.path === route?.path && page.live) draw();
}

function connect() {
  subscribe({
    onEvents(fresh) {
      dirty = true;
      cacheCreated(fresh);
      countFinished(fresh);
      showNewEvents();
    },
    onOpen(lost) {
      dirty = true;
      if (lost) toast('Some events were missed because they are past the retention period.');
      if (route?.data && route.view.takeStreamed) refresh();
    },
  });
  get('ops/cluster').then((cluster) => {
    page.others = cluster.members.filter((one) => one.url && one.id !== cluster.node).map((one) => one.url);
  }, () => {});
}

setInterval(() => {
  if (!session.whoami || document.hidden) return;
  const lost = page.lost || Date.now() - session.lastResponseAt > SILENT_MS;
  if (lost !== page.lost) [page.lost] = [lost, draw()];
  if (!page.live) return;
  if (!page.lost) tick();
  const due = Date.now() - refreshedAt > Math.max(dirty ? REFRESH_MS : IDLE_MS, refreshMs * REFRESH_FACTOR);
  if (!refreshing && due && !(route.view.takeStreamed && route.data)) refresh();
  poll();
}, 500);

document.addEventListener('visibilitychange', () => {
  if (!session.whoami) return;
  if (document.hidden) unsubscribe();
  else connect();
});

// ---------------------------------------------------------------- sign-in

function showSignIn(error = '') {
  signOut();
  clearOperatorKey();
  resetStream();
  resetThroughput();
  route = null;
  app.className = 'bare';
  document.title = 'Sign in · runstate';
  app.replaceChildren();
  set(app, signInPage(error));
  document.querySelector('#k').focus();
}

async function submitKey(key) {
  const errorLine = document.querySelector('#k-e');
  try {
    await signIn(key);
  } catch (error) {
    const text =
      error.status === 401
        ? 'Invalid API key. It may be mistyped or in quotes, or have been revoked or have expired.'
        : error.status
          ? error.message
          : 'The node did not respond.';
    if (!errorLine) return showSignIn(text);
    errorLine.textContent = text;
    document.querySelector('#k').ariaInvalid = 'true';
    return document.querySelector('#k').focus();
  }
  app.replaceChildren();
  connect();
  return visit();
}

// ---------------------------------------------------------------- buttons and fields

const actions = {
  ...confirmations,
  goTo: () => goTo(NAV),
  help: () => keysHelp(NAV, singleKeys()),
  close: closeDialog,
  retry() {
    expireScans();
    refresh();
  },
  transferLeadership,
  clearOperatorKey() {
    clearOperatorKey();
    refresh();
  },
  signOut() {
    closeDialog();
    showSignIn();
  },
  live() {
    page.live = !page.live;
    if (page.live) refresh();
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
    location.hash = withQuery({ cursor: null, [name]: value });
  },
};

/** The current URL with these changes to its query. */
function withQuery(changes) {
  const { first, args, query } = parseRoute();
  return to(first, ...args, { ...query, ...changes });
}

/** Put a form's fields into the URL, and return to the first page of each list. */
function applyFilter(form, delayMs) {
  const paging = Object.keys(parseRoute().query).filter((name) => /^(cursor|more|page|\w+Page)$/.test(name));
  const fields = [...new FormData(form)].map(([name, value]) =>
    [name, value && form.elements[name].type === 'datetime-local' ? new Date(value).toJSON() : value.trim()]);
  history.replaceState(null, '', withQuery(Object.fromEntries([...paging.map((name) => [name]), ...fields])));
  clearTimeout(typing);
  typing = setTimeout(() => session.whoami && visit(true), delayMs);
}

async function copy(button) {
  const text = button.closest('.code').querySelector('pre');
  try {
    await navigator.clipboard.writeText(text.textContent);
    toast('Copied.');
  } catch {
    getSelection().selectAllChildren(text);
  }
}

document.addEventListener('click', async ({ target }) => {
  const [button, item] = [target.closest('[data-act]'), target.closest('[role=treeitem]')];
  if (button?.dataset.act === 'copy') return copy(button);
  if (button) {
    const { act, args } = button.dataset;
    if (act in confirmations && page.lost) return toast('Cannot make changes while disconnected.');
    try {
      await actions[act](...JSON.parse(args ?? '[]'));
    } catch (error) {
      toast(error.status ? `${error.code}: ${error.message}` : 'The node did not respond.');
    }
  } else if (target.id === 'dlg') closeDialog();
  else if (item && item.ariaExpanded && target.closest('.tog'))
    item.ariaExpanded = String(item.ariaExpanded !== 'true');
  else if (item) location.hash = `#/runs/${item.dataset.run}`;
});
for (const type of ['pointerover', 'focusin']) {
  document.addEventListener(type, ({ target }) => {
    const source = target.closest?.('[data-tip]');
    if (source) document.querySelector('#tip').textContent = undirected(source.dataset.tip);
  });
}
document.addEventListener('input', ({ target }) => {
  const filter = target.closest('[data-filter]');
  if (target.dataset.keys != null) switchKeys(target.checked);
  if (target.dataset.show != null) document.querySelector('#k').type = target.checked ? 'text' : 'password';
  if (filter) applyFilter(filter, target.matches('select, [type=radio]') ? 0 : TYPING_MS);
});
document.addEventListener('submit', (event) => {
  if (event.target.matches('[data-filter], [data-login], [data-operator]')) event.preventDefault();
  if (event.target.matches('[data-operator]')) {
    setOperatorKey(event.target.elements.key.value.trim());
    refresh();
  }
  if (event.target.matches('[data-login]')) submitKey(document.querySelector('#k').value.trim());
});
document.querySelector('#dlg').addEventListener('close', ({ target }) => {
  if (target.returnValue !== 'done') return;
  expireAlerts();
  expireScans();
  refresh();
});
addEventListener('hashchange', () => session.whoami && visit());
listen(actions, NAV);

if (storedKey()) submitKey(storedKey());
else showSignIn();
