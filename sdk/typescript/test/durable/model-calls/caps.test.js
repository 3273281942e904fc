// With `failAtCap`, no replay lets a job succeed with what it has made of a budget's refusal.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { receive, RetryLater, step } from 'runstate-cluster-sdk';
import { eventually } from '../../support/server.js';
import { test } from '../scene.js';

/** Returns a tool that swallows the refusal of a spent budget. */
function searchTool({ rs, effects }) {
  const paid = rs.budget('search', () => 'three results', { reserve: '0.10', limit: '0.01', per: 'run' });
  return () => paid().catch(() => effects.push('refused') && 'no results');
}

async function topUp({ rs, job }) {
  await rs.setup({ budgets: { search: { limit: '5', per: 'run' } }, update: true });
  await job.retry();
}

const TOOLS = {
  'a step': (search) => step(search, { name: 'tool' }),
  'once in a step': (search, rs) => step(rs.once(search, { name: 'cached' }), { name: 'tool' }),
  'a step that fails': (search) =>
    step(() => search().then((found) => (found === 'no results' ? assert.fail(found) : found)), { name: 'tool' }),
  'the handler': (search) => search,
};

describe('with failAtCap', { concurrency: true }, () => {
  for (const [where, wrap] of Object.entries(TOOLS)) {
    test(`a job fails before it records a refusal that was caught in ${where}`, async (scene) => {
      const tool = wrap(searchTool(scene), scene.rs);
      const lead = async () => {
        const found = await tool().catch(({ message }) => message);
        await scene.act(found);
        return (await receive('ok', { timeout: 0 })) ?? found;
      };
      assert.match(await scene.run(lead, { failAtCap: true }), /BudgetExceededError/);
      await topUp(scene);
      assert.deepEqual([await scene.finish(), scene.effects], ['three results', ['refused', 'three results']]);
    });
  }

  test('a parallel step that met no refusal keeps its result', async (scene) => {
    const { effects } = scene;
    const search = searchTool(scene);
    const read = async () => {
      effects.push('read');
      await eventually(() => effects.includes('refused'));
      return sleep(100, 'notes');
    };
    const searchLater = () => eventually(() => effects.includes('read')).then(search);
    const lead = () => Promise.all([step(read, { name: 'read' })(), step(searchLater, { name: 'search' })()]);
    assert.match(await scene.run(lead, { failAtCap: true }), /BudgetExceededError/);
    await topUp(scene);
    assert.deepEqual(await scene.finish(), ['notes', 'three results']);
    assert.deepEqual(effects, ['read', 'refused']);
  });

  test('a step can still postpone its job', async (scene) => {
    const search = searchTool(scene);
    const waitForMoney = () => search().then(() => Promise.reject(new RetryLater('1h')));
    await scene.start(step(waitForMoney, { name: 'tool' }), { failAtCap: true });
    await scene.pause();
    assert.equal((await scene.job.status()).error, null);
  });
});
