// Scenarios of `once`, `emit`, `sleep` and `child`, whose results format 6 records as facts.

import { use } from 'runstate-cluster-sdk';
import { checks } from './agents.mjs';
import { digest, PADDING } from './large-values.mjs';
import { llm } from './models.mjs';
import {
  act,
  client,
  effect,
  get,
  PHASE,
  queue,
  resultOf,
  scenario,
  stop,
  waitStopped,
  waitUntil,
} from './scenario.mjs';

const quote = (item) => effect(`quote ${item}`);
export const catalog = () => effect('print the catalog') + PADDING;

/** The cluster has dropped both results before the replay. */
async function expiredResults() {
  const expiring = (fn, name) => client.once(fn, { name, ttl: '10m' });
  return [await expiring(quote, 'quote')('a rug'), digest(await expiring(catalog, 'catalog')())];
}

/** A replay that forgot it again would make the last call run. */
async function forgottenResult() {
  const stock = client.once(quote, { name: 'stock' });
  const seen = [
    await stock('a vase'),
    await stock.forget('a vase'),
    await stock('a vase'),
    await act('order the vase'),
  ];
  await stop();
  return [...seen, await stock('a vase')];
}

/** The replay finds each result in the history, and the next call finds it in the cluster. */
async function acrossWorkers(label, ...functions) {
  const first = await Array.fromAsync(functions, (each) => each());
  await act(`file ${label}`);
  await stop();
  return [first, await Array.fromAsync(functions, (each) => each())];
}

async function heldHandles() {
  const held = { queue: checks, job: await checks.send('held job'), meter: llm, client };
  const closure = client.once(() => [effect('use a closure'), Object.keys(held)], { name: 'closure' });
  function method() {
    return [effect('use an object'), Object.keys(this)];
  }
  return acrossWorkers('the handles', closure, client.once(method, { name: 'method' }).bind(held));
}

const invoices = client.once((month, { context }) => effect(`invoices of ${context.customer} for ${month}`), {
  name: 'invoices',
});

/** The AI SDK passes these options to a tool, and only their `context` is part of the key. */
function toolContexts() {
  const callFor = (customer) => () => invoices('May', { toolCallId: PHASE, messages: [], context: { customer } });
  return acrossWorkers('the invoices', callFor('acme'), callFor('globex'));
}

/** A second event would have another cursor. */
async function events() {
  return [await client.emit('progress', { to: 'Zoë 😀' }), await client.emit('progress', { to: 'Zoë 😀' })];
}

/** The second timer fires between the workers. A new one for either call would outlast the program. */
async function timers() {
  await client.sleep('nap', PHASE === 'park' ? 1 : '3d');
  await act('wake up');
  await client.sleep('nap', '30m');
}

const sleepers = queue('sleepers', async () => {
  await client.sleep('doze', '30m');
  return effect('get up');
});

function waitTimers(name, count) {
  return waitUntil(async () => {
    const { events: created } = await get('/events?types=timer.created');
    return created.filter((each) => each.payload.name?.startsWith(name)).length === count;
  });
}

async function parkSleeper(job) {
  await waitStopped(job);
  await sleepers.send('until noon');
  await waitTimers('doze', 1);
}

async function children() {
  const childId = () => client.child('notes', { tags: { customer: 'acme' } }).runId();
  return [await childId(), await childId()];
}

const deskQuote = client.once(quote, { name: 'desk quote' });

/** Each call gets the other child in the replay, as parallel branches can. */
function swappedChildren() {
  const made = [client.child('desk'), client.child('desk')];
  const [first, second] = PHASE === 'park' ? made : made.toReversed();
  const quoteIn = (child, item) => () => use(child, () => deskQuote(item));
  return acrossWorkers('the desks', quoteIn(first, 'oak'), quoteIn(second, 'pine'));
}

export default {
  'expired once results': scenario({ before: expiredResults }),
  'forgotten once result': scenario({ pause: forgottenResult, inStep: false }),
  'once with handles': scenario({ pause: heldHandles, inStep: false, queue: 'agents' }),
  'once with a context': scenario({ pause: toolContexts }),
  events: scenario({ before: events }),
  timers: scenario({ pause: timers, inStep: false, park: () => waitTimers('nap', 2) }),
  'timer of a plain job': scenario({
    inStep: false,
    park: parkSleeper,
    finish: async () => resultOf(await sleepers.send('until noon')),
  }),
  'recorded children': scenario({ before: children }),
  'swapped children': scenario({ pause: swappedChildren, inStep: false }),
};
