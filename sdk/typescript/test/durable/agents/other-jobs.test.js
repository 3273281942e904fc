// A durable job keeps what it has learned about other jobs, also through a failure and in a half-full history.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { context, NonRetryableError, receive, RetryLater } from 'runstate-cluster-sdk';
import { routines } from '../../../dist/durable/state/routines.js';
import { paused, result, serve, subAgents } from '../agents.js';
import { test } from '../scene.js';
import { json } from '../../support/proxy.js';

const LONG = 'x'.repeat(1000);

const lookAt = (queue) => queue('slow', { timeout: 0.05 }).catch(() => 'fallback');
const currentStore = () => routines.getStore().execution.store;
const fillHalf = () => Object.defineProperty(currentStore(), 'isHalfFull', { value: true });
const notesOf = async (scene) => (await scene.bodies()).map((body) => JSON.parse(body)).filter(({ child }) => child);

describe('a timeout before two failed attempts', { concurrency: true }, () => {
  for (const [title, isFollowed, expected] of [
    ['stays if a step has followed it', true, 'fallback'],
    ['is forgotten if nothing has followed it', false, 'slow'],
  ]) {
    test(title, async (scene) => {
      const { queue, released } = subAgents(scene);
      const lead = async () => {
        const draft = await lookAt(queue);
        if (isFollowed) await scene.act('acknowledge');
        released.add('slow');
        await scene.rs.once(() => queue('slow'), { name: 'ended' })(); // which the history does not note
        assert.equal(context().attempt, 3);
        return draft;
      };
      assert.equal(await scene.run(lead), expected);
    });
  }
});

describe("a retry after a child's failure", { concurrency: true }, () => {
  for (const isFollowed of [true, false]) {
    test(isFollowed ? 'keeps it if a step has followed it' : 'reopens it if nothing has followed it', async (scene) => {
      const { queue, failing } = subAgents(scene);
      const lead = async () => {
        const draft = await queue('buggy').catch(() => 'fallback');
        if (isFollowed) await scene.act(draft);
        assert.ok(scene.again, 'an outage');
        return draft;
      };
      failing.add('buggy');
      assert.match(await scene.run(lead, { attempts: 2 }), /an outage/);
      assert.equal(scene.warned('retry with --from-step'), Number(isFollowed));
      failing.clear();
      scene.again = true;
      await scene.server.advance(1);
      await scene.job.retry();
      assert.equal(await scene.finish(), isFollowed ? 'fallback' : 'buggy');
    });
  }

  test('reopens it if the lead has thrown it after a step of another branch', async (scene) => {
    const { queue, failing } = subAgents(scene);
    failing.add('buggy');
    const lead = async () => {
      const draft = queue('buggy');
      await Promise.allSettled([scene.work('other', 0), failing.size > 0 && draft]); // only the first run waits
      await scene.act('other work');
      return draft;
    };
    assert.match(await scene.run(lead), /a bug/);
    failing.clear();
    await scene.server.advance(1);
    await scene.job.retry();
    assert.deepEqual([await scene.finish(), scene.effects], ['buggy', ['other work']]);
  });
});

describe('a half-full history', { concurrency: true }, () => {
  for (const [what, choose, expected] of [
    ['a timeout', lookAt, 'fallback'],
    ['the order of large results', (queue) => Promise.race([queue(`slow${LONG}`), queue(LONG)]), LONG],
  ]) {
    test(`keeps ${what}`, async (scene) => {
      const { queue, released } = subAgents(scene);
      const lead = async () => {
        fillHalf();
        const draft = await choose(queue);
        await scene.act(draft);
        released.add('slow').add(`slow${LONG}`);
        await Promise.all([queue('slow'), queue(`slow${LONG}`)]);
        return draft;
      };
      assert.deepEqual([await scene.runTwice(lead), scene.server.warnings], [expected, []]);
    });
  }

  test('keeps a deadline through a pause', async (scene) => {
    const { queue } = subAgents(scene);
    const lead = () => fillHalf() && queue('slow', { timeout: '1h' }).catch(({ name }) => name);
    await serve(scene, lead, { pauseAfter: 0 });
    await paused(scene);
    await scene.server.advance(3700);
    assert.equal(await result(scene), 'TimeoutError');
  });

  for (const isPurged of [false, true]) {
    test(`refers to a large result, ${isPurged ? 'and fails without its job' : 'which a replay reads'}`, async (scene) => {
      const { rs } = scene;
      const { queue } = subAgents(scene);
      const lead = async () => {
        fillHalf();
        const part = rs.child('research', { key: 'tides' });
        const drafts = await rs.use(part, async () => [await queue('short'), await queue(LONG)]).catch(() => 'caught');
        await part.finish();
        await receive('ok');
        return drafts;
      };
      await scene.start(lead);
      await scene.pause();
      const kept = (await notesOf(scene)).map(({ task, isReference }) => ['outcome' in task, isReference]);
      assert.deepEqual(kept, [
        [true, undefined],
        [false, true],
      ]);
      if (isPurged) await rs.scopes.purge();
      await scene.job.send('ok', true);
      const outcome = await scene.finish();
      if (isPurged) assert.match(outcome, /NonRetryableError: failed to replay .* deleted since.* --from-step/);
      else assert.deepEqual(outcome, ['short', LONG]);
    });
  }

  test('gives the handler no error of reading a large result again', async (scene) => {
    const { proxy, client } = await scene.proxied();
    scene.rs = client;
    const { queue, ids } = subAgents(scene);
    const refuse = () => json(403, { error: { code: 'FORBIDDEN', message: 'no access' } });
    const lead = async () => {
      fillHalf();
      const draft = await queue(LONG).catch(() => 'caught');
      proxy.fault = ({ path }) =>
        path.endsWith(`/tasks/${ids[LONG]}`) && scene.firstTime('read') ? refuse() : undefined;
      if (scene.effects.push(draft) === 1) throw new RetryLater(0);
      return context().attempt;
    };
    assert.deepEqual([await scene.run(lead), scene.effects], [2, [LONG, LONG]]);
  });
});

describe('a full history', { concurrency: true }, () => {
  for (const [what, child, timeout] of [
    ['an ending', 'fast', undefined],
    ['a timeout', 'slow', 0.05],
    ['a deadline', 'slow', '1h'],
  ]) {
    test(`fails the job if it has no room for ${what}, whatever the handler catches`, async (scene) => {
      const { queue } = subAgents(scene);
      const lead = async () => {
        const job = await queue.send(child);
        currentStore().requireRoom = () => assert.fail(new NonRetryableError('the history is full'));
        return job.result({ timeout }).catch(({ name }) => scene.effects.push(name));
      };
      await serve(scene, lead, { pauseAfter: timeout === '1h' ? 0 : undefined });
      await assert.rejects(result(scene), { message: /history is full/, attempts: 1 });
      assert.deepEqual(scene.effects, timeout === 0.05 ? ['TimeoutError'] : []);
    });
  }
});
