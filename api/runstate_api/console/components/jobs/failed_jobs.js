// Failed jobs that have not been retried: the list that several pages show, and the actions that retry them.
// A `filter` is {scopeId, mailboxId}. Either can be absent.
import { at, change, get } from '../../lib/api.js';
import { ago } from '../../lib/clock.js';
import { capitalize, joinNames, num, pluralize, shorten } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { loadRuns, nameAndKey, queueName, runName, runOf, shortId, taskName } from '../../lib/names.js';
import { confirmAction } from '../common/dialog.js';
import { button, link, mut, section, table, to } from '../common/widgets.js';

const SHOWN = 10;
const PAGE = 100;
const PAGES_MAX = 10;
const ERROR_LENGTH = 200; // characters; the task page shows the whole error
const COLUMNS = ['~Job', 'Queue', 'Run', '~Error', '#Attempts', '#Failed', '!Action'];

/** Fetch failures, oldest first, until `wanted` of them can be retried, because those of ended runs stay listed for
 *  days. `complete` is false if there are more. */
async function fetchFailures(filter, wanted = Infinity) {
  const tasks = [];
  for (let [pages, cursor] = [1, null]; ; pages += 1) {
    const page = await get('failed-tasks', { ...filter, limit: PAGE, cursor });
    tasks.push(...page.tasks);
    cursor = page.nextCursor;
    if (!cursor || pages === PAGES_MAX || tasks.filter((task) => task.retryable).length >= wanted)
      return { tasks, total: page.total, complete: !cursor };
  }
}

/** Load the data for `failedJobs`. query: the page's query, in which `failed` is the number of rows. */
export async function loadFailures(filter, query) {
  const wanted = Math.max(SHOWN, Number(query.failed) || 0);
  const found = await fetchFailures(filter, wanted);
  const shown = found.tasks.toSorted((a, b) => b.retryable - a.retryable).slice(0, wanted);
  await loadRuns(shown.slice(0, PAGE).map((task) => task.runId)); // for their keys
  return { ...found, shown, filter, wanted };
}

export const retryButton = (taskId, cls = '') =>
  button('retryJob', 'Retry…', cls, [taskId], 'work');

function row(task) {
  const obstacle = task.obstacle && h`<small>Cannot be retried: ${task.obstacle}.</small>`;
  const cells = [
    link(to('tasks', task.id), taskName(task), 'key'),
    link(to('queues', task.mailboxId), task.queue),
    link(to('runs', task.runId), nameAndKey(runOf(task.runId)) || (task.runName ?? shortId(task.runId))),
    h`${shorten(task.error, ERROR_LENGTH)}${obstacle}`,
    h`${task.attempt}${task.generation > 1 && h`<small>generation ${task.generation}</small>`}`,
    h`${ago(task.endedAt)} ago`,
    task.retryable && retryButton(task.id),
  ];
  return [task.id, cells];
}

/** The section that lists failed jobs, those that can be retried first. It is omitted if there are none. */
export function failedJobs(failures) {
  if (!failures.total) return null;
  const { tasks, shown, total, complete, filter, wanted } = failures;
  const retryAll =
    (!complete || tasks.some((task) => task.retryable)) &&
    button('retryFailed', 'Retry all…', 'more', [filter], 'work');
  const more =
    shown.length < tasks.length || (!complete && shown.length === wanted)
      ? button('query', 'Show more', 'quiet', ['failed', wanted * 5])
      : h`To list them all, run <code>runstate failed</code>.`;
  const foot = total > shown.length && h`<p class="mut">Showing ${num(shown.length)} of ${num(total)}. ${more}</p>`;
  return section('Failed jobs', h`${table(COLUMNS, shown.map(row))}${foot}`, h`${mut(num(total))}${retryAll}`,
    'failed');
}

const RETRY_EFFECT = 'A retry is a new job with the same input and a fresh count of attempts.';
const REOPENS = 'It reopens the failed steps that it waits for, and those that its named gather cancelled.';
const RESUMES = 'It resumes after the steps and model calls that have succeeded.';
const STARTS_OVER = 'It starts over, because its failure hook undoes its steps. Every step runs again, and every ' +
  'model call is paid for again.';
const FIX_FIRST = 'If the cause is in the code, fix it and restart the workers first.';
const LEADS_DECIDE = 'That lead may have replaced the work, and its own retry reopens the jobs that it needs.';
const SUB_AGENTS_FIELD = {
  label: 'Sub-agents',
  options: [
    ['received', 'Leave out those whose failure a lead has received'],
    ['skip', 'Leave them all out'],
    ['retry', 'Retry them all'],
  ],
};
const SKIP_SUB_AGENTS = { skip: true, retry: false };

async function retryJob(taskId) {
  const [task, { actions }] = await Promise.all([get(at`tasks/${taskId}`), get(at`ops/explain/${taskId}`)]);
  const name = taskName(task);
  confirmAction({
    title: `Retry ${name}?`,
    what: [
      RETRY_EFFECT,
      actions.startsOver ? STARTS_OVER : h`${task.steps > 0 && `${RESUMES} `}${REOPENS}`,
      task.lastError && `Last error: “${shorten(task.lastError, ERROR_LENGTH)}”.`,
      task.partition && 'It goes to the back of its partition.',
      task.state === 'FAILED' && FIX_FIRST,
    ],
    verb: 'Retry',
    keep: 'Cancel',
    safe: true,
    run: async (_, key) => {
      const { created, generation, state } = await change('POST', at`tasks/${taskId}/retry`, {}, key);
      return created
        ? `Retrying ${name} as generation ${generation}.`
        : `${name} was already submitted again. State of that job: ${state.toLowerCase()}.`;
    },
  });
}

/** The most frequent values with their counts: "“a” (2) and “b” (1)". */
function commonest(values) {
  const counts = new Map();
  for (const value of values) counts.set(value, (counts.get(value) ?? 0) + 1);
  return joinNames([...counts].sort((a, b) => b[1] - a[1]).map(([value, n]) => `“${value}” (${num(n)})`), 2);
}
const obstacles = (tasks) => commonest(tasks.map((task) => task.obstacle).filter(Boolean));

/** Retry every matching failure, in batches. An error says how many jobs were retried before it. */
async function retryInBatches(filter, key, skipSubAgents) {
  let [changed, skipped, cursor, batch] = [0, 0, null, 0];
  let leftOut = 0;
  try {
    do {
      const body = { ...filter, ...(cursor && { cursor }), skipSubAgents };
      const response = await change('POST', 'failed-tasks/retry', body, `${key}-${batch++}`);
      [changed, skipped, cursor] = [changed + response.changed, skipped + response.skipped, response.nextCursor];
      leftOut += response.leftOut ?? 0;
    } while (cursor);
  } catch (error) {
    if (error.status && changed) error.message += ` (${pluralize(changed, 'job was', 'jobs were')} retried first)`;
    throw error;
  }
  // The retries have been applied, so a failure to read the reasons must not be reported as theirs.
  const left = skipped > 0 && (await fetchFailures(filter).catch(() => null));
  const why = left && obstacles(left.tasks);
  const omitted = leftOut ? `; ${num(leftOut)} left out that a lead may have replaced` : '';
  const retried = `${pluralize(changed, 'job')} retried${omitted}`;
  return `${retried}${skipped ? `; ${num(skipped)} skipped` : ''}${why ? `: ${why}` : ''}.`;
}

async function retryFailed(filter) {
  const { tasks, total, complete } = await fetchFailures(filter);
  const [ready, blocked] = [true, false].map((retryable) => tasks.filter((task) => task.retryable === retryable));
  const where = filter.mailboxId
    ? `queue ${queueName(filter.mailboxId)}`
    : filter.scopeId ? `run ${runName(filter.scopeId)}` : 'this space';
  const among = (text) => (complete ? capitalize(text) : `Among the oldest ${num(tasks.length)}, ${text}`);
  const errors = commonest(ready.map((task) => shorten(task.error, ERROR_LENGTH / 2)));
  const received = ready.filter((task) => task.received).length;
  const offersSkip = !complete || ready.some((task) => task.parentId || task.received);
  const value = tasks.some((task) => 'received' in task) ? 'received' : 'skip'; // level 8 does not record it
  const isExact = complete && !offersSkip;
  confirmAction({
    title: `Retry ${isExact ? '' : 'up to '}${pluralize(complete ? ready.length : total, 'failed job')} in ${where}?`,
    what: [
      RETRY_EFFECT,
      REOPENS,
      errors && among(`the errors were ${errors}.`),
      FIX_FIRST,
      received > 0 && among(`a lead has received the failure of ${pluralize(received, 'job')}. ${LEADS_DECIDE}`),
      blocked.length > 0 && among(`${pluralize(blocked.length, 'job')} will be skipped: ${obstacles(blocked)}.`),
    ],
    fields: offersSkip ? [{ ...SUB_AGENTS_FIELD, value }] : [],
    verb: 'Retry all',
    keep: 'Cancel',
    safe: true,
    run: ([choice], key) => retryInBatches(filter, key, SKIP_SUB_AGENTS[choice]),
  });
}

export const retryActions = { retryJob, retryFailed };
