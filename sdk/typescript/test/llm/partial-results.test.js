// Jobs and `once` functions that catch the refusal of a spent budget.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Meter, use } from 'runstate-cluster-sdk';
import { start } from '../queues/helpers.js';

/** `ask` returns the reply of a model or the body of its refusal. Acme has spent its budget. */
async function startAtCap(t) {
  const started = await start(t);
  const customers = {};
  for (const name of ['acme', 'globex']) {
    const run = started.rs.child('request', { key: name, tags: { customer: name } });
    const meter = new Meter('llm', {
      budgets: { 'per-customer': { limit: '1', by: 'customer' } },
      prices: { small: { input: 1, output: 10 } },
      fetch: async () => Response.json({ usage: { prompt_tokens: 9, completion_tokens: 200_000 } }),
      runstate: run,
    });
    const ask = async () => {
      const body = JSON.stringify({ model: 'small', max_tokens: 50, messages: [] });
      const reply = await meter.fetch('http://provider.test/v1/chat/completions', { method: 'POST', body });
      const text = await reply.text();
      return reply.ok ? 'a finding' : text;
    };
    const search = () =>
      run
        .budget('per-customer', () => 'a finding', { reserve: '0.5' })()
        .catch(String);
    customers[name] = { run, ask, search };
  }
  await customers.acme.ask();
  return { ...started, ...customers };
}

describe('a caught cap', { concurrency: true }, () => {
  for (const failAtCap of [undefined, false]) {
    it(`with failAtCap: ${failAtCap}`, async (t) => {
      const { rs, serve, acme } = await startAtCap(t);
      const research = rs.once(() => acme.ask().then(() => 'partial'), { name: 'research' });
      const queue = rs.queue('research', (topic) => research(topic), { failAtCap });
      serve();
      for (const topic of ['tides', 'lakes']) {
        if (failAtCap !== false) await assert.rejects(queue(topic), { budget: 'per-customer', key: 'acme' });
        else assert.equal(await queue(topic), 'partial');
      }
      assert.equal(await research.forget('tides'), failAtCap === false);
    });
  }

  for (const isShared of [false, true]) {
    it(`whose budget a fallback only names is stored ${isShared ? 'for no other customer' : 'once'}`, async (t) => {
      const { rs, acme } = await startAtCap(t);
      const search = acme.run.budget('per-customer', () => 'a finding', { reserve: '0.5' });
      const fallBack = () => search().catch(({ budget, key }) => ({ over_budget: budget, of: key }));
      const research = (isShared ? rs.run('cache') : rs).once(fallBack, { name: 'research' });
      assert.deepEqual(await use(acme.run, () => research()), { over_budget: 'per-customer', of: 'acme' });
      assert.equal(await use(acme.run, () => research.forget()), !isShared);
    });
  }

  it('of a sub-agent is not shared through its lead', async (t) => {
    const { rs, acme, globex } = await startAtCap(t);
    const lead = rs.run('cache').once((report) => [report], { name: 'lead', key: () => 'tides' });
    assert.match((await use(acme.run, async () => lead(await acme.ask())))[0], /acme/);
    assert.deepEqual(await use(globex.run, async () => lead(await globex.ask())), ['a finding']);
  });

  for (const source of ['ask', 'search']) {
    it(`of ${source} reaches no other customer through a result or an error of once`, async (t) => {
      const { rs, acme, globex } = await startAtCap(t);
      const research = rs.once((call) => call(), { name: 'research', key: () => 'tides', attempts: 1 });
      assert.match(await research(acme[source]), /acme/);
      await assert.rejects(
        research(async () => assert.fail(await acme[source]())),
        /acme/,
      );
      assert.equal(await research(globex[source]), 'a finding');
    });
  }
});
