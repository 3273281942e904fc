// How the failures of `once` functions and budgets reach a job, and what a retry reopens.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context, Meter, NonRetryableError, use } from 'runstate-cluster-sdk';
import { operations } from '../support/proxy.js';
import { start } from './helpers.js';

const request = (rs, customer) => rs.child('request', { tags: { customer } });

describe('once in a job', { concurrency: true }, () => {
  it('leaves the limit to the job unless it has attempts', async (t) => {
    const { rs, serve } = await start(t);
    const ask = () => (context().attempt < 5 ? Promise.reject(new TypeError('fetch failed')) : 'found');
    const steps = [rs.once(ask, { name: 'open' }), rs.once(ask, { name: 'limited', attempts: 3 })];
    const research = rs.queue('research', (index) => steps[index](), { attempts: 5, backoff: 0 });
    serve();
    assert.equal(await research(0), 'found');
    await assert.rejects(research(1), { message: /OnceFailedError: TypeError: fetch failed/ });
  });

  it('is reopened by a later attempt of a retry', async (t) => {
    const { rs, serve } = await start(t);
    let fixed = false;
    const plan = rs.once(() => (fixed ? 'planned' : Promise.reject(new NonRetryableError('bug'))), { name: 'plan' });
    const handler = () => (context().attempt === 1 ? Promise.reject(new Error('busy')) : plan());
    const job = await rs.queue('research', handler, { attempts: 2, backoff: 0 }).send('tides');
    serve();
    await assert.rejects(job.result(), /bug/);
    fixed = true;
    assert.equal(await (await job.retry()).result(), 'planned');
  });

  it('keeps a failure that is newer than the retry, and asks once in each attempt', async (t) => {
    const { rs, serve, proxied } = await start(t);
    const { proxy, client } = await proxied();
    const bug = t.mock.fn(() => Promise.reject(new Error('bug')));
    const plan = client.once(bug, { name: 'plan', attempts: 1 });
    client.queue('research', () => plan().catch(() => plan()), { attempts: 3, backoff: 0 });
    serve({}, client);
    const job = await rs.queue('research').send('tides');
    await assert.rejects(job.result(), /bug/);
    await assert.rejects((await job.retry()).result(), /bug/);
    assert.equal(bug.mock.callCount(), 2);
    assert.equal(operations(proxy).filter((route) => route === 'POST /once/forget').length, 3);
  });
});

describe("a customer's cap", { concurrency: true }, () => {
  const CAP = { reserve: 1, limit: 1, by: 'customer' };

  it('does not fail a key that customers share', async (t) => {
    const { rs } = await start(t);
    const ask = rs.budget('llm', (topic) => `notes on ${topic}`, CAP);
    const cached = rs.run('cache').once((topic) => ask(topic), { name: 'notes', attempts: 1 });
    await use(request(rs, 'acme'), () => cached('rivers'));
    const refused = use(request(rs, 'acme'), () => cached('tides'));
    await assert.rejects(refused, { name: 'BudgetExceededError', budget: 'llm', key: 'acme' });
    assert.equal(await use(request(rs, 'globex'), () => cached('tides')), 'notes on tides');
  });

  it('fails a job at once through a group of errors', async (t) => {
    const { rs, serve } = await start(t);
    const ask = rs.budget('llm', assert.fail, { ...CAP, reserve: 2 });
    const research = rs.queue('research', () => Promise.any([Promise.reject(new Error('busy')), ask()]));
    serve();
    await assert.rejects(
      use(request(rs, 'acme'), () => research('tides')),
      {
        code: 'TASK_FAILED',
        message: /^BudgetExceededError: .*llm\[acme\]/,
        traceback: /^AggregateError/,
        attempts: 1,
        causeCode: 'INSUFFICIENT_BUDGET',
        budget: 'llm',
        key: 'acme',
      },
    );
  });

  it("reaches the caller through a provider client's error and an outer job", async (t) => {
    const { rs, serve, server } = await start(t);
    const budgets = { llm: { limit: 0.01, by: 'customer' } };
    const prices = { small: { input: 1, output: 1 } };
    const meter = new Meter('llm', { budgets, prices, fetch: assert.fail, runstate: rs });
    const step = rs.queue('steps', async () => {
      const body = JSON.stringify({ model: 'small', messages: [], max_tokens: 100_000 });
      const { status, headers } = await meter.fetch(`${server.url}/v1/chat/completions`, { method: 'POST', body });
      throw Object.assign(new Error(`status ${status}`), { headers });
    });
    const research = rs.queue('research', (topic) => step(topic));
    serve();
    await assert.rejects(
      use(request(rs, 'acme'), () => research('tides')),
      { message: /^TaskFailedError: BudgetExceededError/, attempts: 1, budget: 'llm', key: 'acme' },
    );
  });
});
