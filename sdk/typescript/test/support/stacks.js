// Stacks of wrappers, for the tests of merged requests.

import { startClient } from './verbs.js';

export const [BEGIN, END] = ['POST /calls/begin', 'POST /calls/end'];
export const DAY = { per: 'day', mode: 'SLIDING' };

// The function's argument is the name of a scenario. Its result is `{ usd, tokens }`.
const VERBS = {
  once: (rs, fn) => rs.once(fn, { name: 'research', attempts: 2 }),
  inner: (rs, fn) => rs.once(fn, { name: 'inner', attempts: 2, key: String }),
  limit: (rs, fn, timeout) => rs.limit('search', fn, { max: 100, ...DAY, timeout }),
  tokens: (rs, fn) => rs.limit('tokens', fn, { max: 1000, ...DAY, units: 20, cost: (r) => r.tokens }),
  slots: (rs, fn, timeout) => rs.slots('browser', fn, { max: 1, timeout }),
  tenant: (rs, fn) => rs.slots('tenants', fn, { max: 1, key: (name) => (name === 'bad key' ? '' : name) }),
  budget: (rs, fn) => rs.budget('llm', fn, { reserve: 0.004, limit: 1, cost: (r) => r.usd }),
  held: (rs, fn) => rs.budget('team', fn, { reserve: 0.25, limit: 50, onExpiry: 'charge', cost: async (r) => r.usd }),
};
export const FOUR = ['once', 'limit', 'slots', 'budget'];
export const RESULT = { usd: 0.0004, tokens: 7 };

/** Wraps a function, the first verb outermost. `unmerged` gives each wrapper its own view of the run, which prevents merging. */
export function stack(rs, verbs, fn, { unmerged, timeout } = {}) {
  return verbs.reduceRight((inner, verb) => VERBS[verb](unmerged ? rs.run('default') : rs, inner, timeout), fn);
}

/**
 * Starts a server, and a stack behind a proxy. A first call has declared its resources.
 *
 * `impatient` is the same stack with a timeout of 0.
 */
export async function startStack(t, verbs, fn, { unmerged, ...clientOptions } = {}) {
  const started = await startClient(t);
  const { proxy, client } = await started.proxied(clientOptions);
  const work = (name) => (name === 'first' ? { usd: 0, tokens: 0 } : fn(name));
  const wrapper = stack(client, verbs, work, { unmerged });
  await wrapper('first');
  proxy.requests.length = 0;
  return { ...started, proxy, client, wrapper, impatient: stack(client, verbs, work, { unmerged, timeout: 0 }) };
}
