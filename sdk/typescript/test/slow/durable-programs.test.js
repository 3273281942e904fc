// Programs that were chosen to break the rules of replay. The Python SDK's tests have the same ones.

import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { NonRetryableError, receive, RetryLater, step } from 'runstate-cluster-sdk';
import { forever } from '../queues/helpers.js';
import { deferred, eventually, range } from '../support/server.js';
import { HttpError, STUCK, test } from '../durable/scene.js';

const DIVERGED = 'failed: DivergedError: the handler did not repeat';

const startsWith = (text, start) => assert.equal(String(text).slice(0, start.length), start);
const saw = (scene, paid, effects) => assert.deepEqual([scene.paid, scene.effects], [paid, effects]);
const personas = (replies) => replies.map((reply) => reply.split('-')[0]);

/** Returns a function that runs at most `max` tasks at a time. */
function semaphore(max) {
  const waiting = [];
  return async (task) => {
    if (max-- <= 0) await new Promise((resolve) => waiting.push(resolve));
    return task().finally(() => (max++, waiting.shift()?.()));
  };
}

describe('with changed prompts', () => {
  for (const [name, options, paid, acts] of [
    ['dated', {}, 4, [1, 2, 3]],
    ['compacted', { compact: true, dated: false }, 7, [1, 2, 4, 5, 6]],
    ['dated and compacted', { compact: true }, 7, [1, 2, 4, 5, 6]],
  ]) {
    test(`a ${name} tool loop resumes`, async (scene) => {
      const program = async () => {
        await scene.agent('x', options);
        await scene.crash();
      };
      assert.equal(await scene.restart(program), null);
      saw(scene, [paid, 0], [...acts.map((n) => `x-${n}`), '|']);
    });
  }

  test('parallel tool loops resume', async (scene) => {
    const program = async () => {
      await Promise.all([scene.agent('x'), scene.agent('y')]);
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    assert.deepEqual([scene.paid, scene.effects.slice(6)], [[8, 0], ['|']]);
  });

  test('a pipeline with dated instructions resumes', async (scene) => {
    const program = async () => {
      await scene.act(await scene.ask(`draft ${scene.today}`, await scene.ask(`outline ${scene.today}`)));
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    saw(scene, [2, 0], ['draft-2', '|']);
  });

  test('dated calls with the same input diverge', async (scene) => {
    const program = async () => {
      await scene.act((await scene.ask(`class ${scene.today}`)) + (await scene.ask(`draft ${scene.today}`)));
      await scene.crash();
    };
    const result = await scene.restart(program, STUCK);
    startsWith(result, `${DIVERGED} the call of model 'gpt-4o' (record 1) within 0.5 s, and step 'act' (record 4)`);
    assert.ok(result.includes(`runstate retry ${scene.job.id} --from-step 1`));
    saw(scene, [2, 0], ['class-1draft-2', '|']);
    assert.equal((await scene.job.status()).attempt, 1);
  });

  test('a request that is repeated until it is valid resumes', async (scene) => {
    const program = async () => {
      let text;
      for (let tries = 0; tries < 3; tries++) text = await scene.ask(`json ${scene.today}`);
      await scene.act(text);
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    saw(scene, [3, 0], ['json-3', '|']);
  });

  test('an unfinished step with a random prompt asks again', async (scene) => {
    const summarize = async () => {
      const text = await scene.ask('sum', randomUUID());
      await scene.crash();
      return text;
    };
    const program = async () => void (await scene.act(await step(summarize, { name: 'summarize' })()));
    assert.equal(await scene.restart(program, STUCK), null);
    saw(scene, [1, 1], ['|', 'sum-2']);
    assert.ok(scene.warned("pays again from the call of model 'gpt-4o' (record 2) on"));
  });
});

describe('with approvals', () => {
  async function publishIfApproved(scene, system, user, timeout = '1d') {
    const draft = await scene.ask(system, user);
    if (await receive('ok', { timeout })) await scene.act(draft);
  }

  test('the approved draft is published on the next day', async (scene) => {
    assert.equal(
      await scene.restart(() => publishIfApproved(scene, `draft ${scene.today}`, 'x'), { approve: true }),
      null,
    );
    saw(scene, [1, 0], ['|', 'draft-1']);
  });

  test("nothing is published if the user's message has changed", async (scene) => {
    const result = await scene.restart(() => publishIfApproved(scene, 'draft', scene.today), {
      approve: true,
      ...STUCK,
    });
    startsWith(result, `${DIVERGED} the call of model 'gpt-4o' (record 1) within 0.5 s, and the wait for 'ok'`);
    saw(scene, [1, 0], ['|']);
  });

  test('an old approval does not cover a new draft', async (scene) => {
    const program = async () => {
      await publishIfApproved(scene, 'draft', 'x', scene.again ? 0 : '1d');
      if (scene.firstTime('end')) throw new NonRetryableError('the draft was wrong');
    };
    assert.match(await scene.restart(program, { approve: true }), /the draft was wrong$/);
    await scene.job.send('ok', 'too early');
    await scene.job.retry({ fromStep: 1 });
    assert.equal(await scene.finish(), null);
    saw(scene, [1, 1], ['|', 'draft-1']);
  });

  test('two waits time out together', async (scene) => {
    const one = async (who) => {
      const message = await receive(who, { timeout: '1h' });
      await scene.act(who);
      return message;
    };
    await scene.start(() => Promise.all([one('a'), one('b')]));
    await scene.pause();
    await scene.server.advance(3600);
    assert.deepEqual(await scene.finish(), [null, null]);
    assert.deepEqual(scene.effects.toSorted(), ['a', 'b']);
  });
});

describe('with parallel calls', () => {
  const threeDrafts = (scene) => Promise.all([200, 100, 0].map((delay) => scene.ask('draft', 'x', { delay })));

  test('equal requests keep their replies', async (scene) => {
    const program = async () => {
      const drafts = await threeDrafts(scene);
      await scene.ask('judge', String(drafts));
      await scene.act(drafts[0]);
      await scene.crash();
      return drafts[0];
    };
    saw(scene, [4, 0], [await scene.restart(program), '|']);
  });

  test('the draft that a person picked is published', async (scene) => {
    const program = async () => {
      const drafts = await threeDrafts(scene);
      scene.effects.push(drafts[0]);
      await receive('ok');
      await scene.act(drafts[0]);
    };
    assert.equal(await scene.restart(program, { approve: true }), null);
    const [shown] = scene.effects;
    saw(scene, [3, 0], [shown, '|', shown, shown]);
  });

  for (const [when, ms, after] of [
    ['together', 0, 1],
    ['after steps', 200, 3],
  ]) {
    test(`personas that ask one question ${when} keep their replies`, async (scene) => {
      const one = async (who, slow) => {
        if (ms) await scene.work(who, ms * slow);
        return scene.ask(who, 'x', { tool: 'search', hang: slow });
      };
      const replies = await scene.restart(() => Promise.all([one('legal', true), one('security', false)]), { after });
      assert.deepEqual(personas(replies), ['legal', 'security']);
      assert.deepEqual(scene.paid, [2, 1]);
    });
  }

  function unstartedPersona(scene, { acts }) {
    const asked = deferred();
    const legal = async () => {
      await scene.crash();
      const text = await scene.ask('legal', 'x', { tool: 'search' });
      if (acts) await scene.act(`legal got ${text}`);
      asked.resolve();
      return text;
    };
    const security = async () => {
      if (scene.again && scene.firstTime('late')) await asked.promise;
      return scene.ask('security', 'x', { tool: 'search' });
    };
    return Promise.all([legal(), security()]);
  }

  test('a wrong guess is undone when the other persona asks', async (scene) => {
    const replies = await scene.restart(() => unstartedPersona(scene, { acts: false }), { after: 1 });
    assert.deepEqual(replies, ['legal-2', 'security-1']);
    assert.deepEqual(scene.paid, [1, 1]);
  });

  // A documented limit: each parallel agent belongs in its own step.
  test('a wrong guess that was acted on fails the job', async (scene) => {
    startsWith(await scene.restart(() => unstartedPersona(scene, { acts: true }), { after: 1, ...STUCK }), DIVERGED);
    saw(scene, [1, 0], ['|', 'legal got security-1']);
  });

  test('agents in steps resume independently', async (scene) => {
    const agent = async (who) => {
      const text = await scene.ask(`${who} ${scene.today}`);
      await scene.act(text);
      await scene.crash();
      return text;
    };
    const sub = step(agent, { name: 'sub' });
    const replies = await scene.restart(() => Promise.all([sub('legal'), sub('security')]), { after: 4 });
    assert.deepEqual(personas(replies), ['legal', 'security']);
    assert.deepEqual(scene.effects.toSorted(), [...replies, '|']);
    assert.deepEqual(scene.paid, [2, 0]);
  });

  for (const delays of [[200, 0], [50, 40, 30, 20, 10, 0], Array(8).fill(0)]) {
    test(`tools that know their customer keep their results after delays of ${delays}`, async (scene) => {
      const customers = 'abcdefgh'.slice(0, delays.length);
      const one = async (who, index) => {
        await scene.ask('help', who, { delay: delays[index] });
        return step(() => who, { name: 'balance' })();
      };
      const program = async () => {
        if (scene.effects.push((await Promise.all([...customers].map(one))).join('')) < 4) throw new RetryLater(0);
      };
      assert.equal(await scene.run(program), null);
      saw(scene, [delays.length, 0], Array(4).fill(customers));
    });
  }

  for (const [outcome, wrap, result] of [
    ['swaps equal calls', (one) => one, ['b', 'a']],
    ['is harmless if each agent is a step', (one) => step(one, { name: 'one' }), ['a', 'b']],
  ]) {
    test(`an unrecorded delay ${outcome}`, async (scene) => {
      const one = wrap(async (who) => {
        await sleep((who === 'a') === scene.again ? 300 : 0);
        const text = await step(() => who, { name: 'balance' })();
        await scene.crash();
        return text;
      });
      assert.deepEqual(await scene.restart(() => Promise.all([one('a'), one('b')]), { after: 2 }), result);
    });
  }

  test('a hedged request keeps its winner', async (scene) => {
    const program = async () => {
      const controller = new AbortController();
      const ask = (delay) => scene.ask('draft', 'x', { delay, signal: controller.signal });
      const winner = await Promise.race([ask(60_000), ask(100)]);
      await eventually(() => scene.paid[0] === 2);
      controller.abort();
      await scene.act(winner);
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    assert.deepEqual([scene.paid, scene.effects.slice(1)], [[2, 0], ['|']]);
  });

  test('replies complete in the same order', async (scene) => {
    const program = async () => {
      const replies = [];
      await Promise.all([2, 1, 0].map(async (n) => replies.push(await scene.ask(`p${n}`, `${n}`, { delay: 100 * n }))));
      await scene.act(replies.join('+'));
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    assert.deepEqual([scene.paid, scene.effects.slice(1)], [[3, 0], ['|']]);
  });

  test('a pool of tasks takes its work in the same order', async (scene) => {
    const program = async () => {
      const [todo, done] = [range(6), []];
      const drain = async () => {
        while (todo.length > 0) done.push(await scene.work(todo.pop(), 20));
      };
      await Promise.all([drain(), drain(), drain()]);
      await scene.act(String(done));
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    assert.deepEqual(scene.effects.slice(1), ['|']);
  });

  test('steps behind a semaphore resume', async (scene) => {
    const program = async () => {
      const limit = semaphore(2);
      const one = async (n) => {
        await limit(() => scene.work(n, 50 * (n % 2)));
        await limit(async () => {
          if (n >= 2) await scene.crash();
          await scene.act(`${n}`);
        });
      };
      await Promise.all(range(5).map(one));
    };
    assert.equal(await scene.restart(program, { after: 7 }), null);
    assert.deepEqual(scene.effects.slice(0, 2).sort(), ['0', '1']);
    assert.deepEqual(scene.effects.slice(2).sort(), ['2', '3', '4', '|']);
  });

  test('new work waits for a slow branch', async (scene) => {
    const slow = () => sleep(300 * scene.again).then(() => scene.act('a'));
    const fast = () => scene.crash().then(() => scene.act('b'));
    assert.deepEqual(await scene.restart(() => Promise.all([slow(), fast()]), { after: 1 }), ['did a', 'did b']);
    assert.deepEqual(scene.effects, ['a', '|', 'b']);
  });

  // In each replay, a new call comes in the turn of a recorded one, which unrecorded work delays by over a second.
  describe('a branch that is slow only in the replay gets the whole timeout', { concurrency: true }, () => {
    const late = async (scene, call) => (scene.again && (await sleep(1200)), call());

    test('after a crash', async (scene) => {
      const fast = () => scene.crash().then(() => scene.act('b'));
      const program = () => Promise.all([late(scene, () => scene.act('a')), fast()]);
      assert.deepEqual(await scene.restart(program, { after: 1 }), ['did a', 'did b']);
    });

    for (const [beside, other] of [
      ['a recorded call', (scene) => scene.act('b')],
      ['a new call of another step', async (scene) => (scene.again ? scene.work('b', 0) : forever())],
      ['a new call in a later turn', (scene) => (scene.again ? sleep(50) : forever()).then(() => scene.act('b'))],
    ]) {
      test(`after a wait, beside ${beside}`, async (scene) => {
        const slow = () => late(scene, () => scene.act('a')).then(() => receive('ok'));
        const program = async () => (await Promise.all([slow(), other(scene)]))[0];
        assert.equal(await scene.restart(program, { approve: true }), true);
      });
    }
  });

  test('a step that its caller gave up on times out again', async (scene) => {
    const program = async () => {
      await scene.act(await Promise.race([scene.work('slow', 1000), sleep(100, 'gave up')]));
      await scene.crash();
    };
    assert.equal(await scene.restart(program, { after: 2 }), null);
    assert.deepEqual(scene.effects, ['gave up', '|']);
  });

  test('replies that are written together return as far apart as in a replay', async (scene) => {
    const one = async (who) => {
      await scene.ask('help', who);
      // As a framework takes a little longer for some.
      for (let count = 0; count < 50 && 'aceg'.includes(who); count++) await Promise.resolve();
      return step(() => who, { name: 'balance' })();
    };
    const program = async () => {
      scene.effects.push((await Promise.all([...'abcdefgh'].map(one))).join(''));
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    assert.deepEqual(scene.effects, ['abcdefgh', '|', 'abcdefgh']);
  });

  test('a heartbeat beside a model call resumes', async (scene) => {
    const program = async () => {
      const [stop, thirdBeat] = [new AbortController(), deferred()];
      const beat = async () => {
        for (let count = 1; ; count++) {
          await scene.work('beat', 0);
          if (count === 3) thirdBeat.resolve();
          // A beat that starts just as the handler stops the heartbeat would not be repeated, and the job would diverge.
          await sleep(count < 3 ? 100 : 60_000, undefined, { signal: stop.signal });
        }
      };
      const beating = assert.rejects(beat(), { name: 'AbortError' });
      await scene.act(await scene.ask('draft', 'x', { delay: 250 }));
      await thirdBeat.promise;
      stop.abort();
      await beating;
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    saw(scene, [1, 0], ['draft-1', '|']);
  });
});

describe('with failures', () => {
  test('a failed step repeats with the same decision', async (scene) => {
    assert.equal(await scene.run(async () => scene.flaky(await scene.ask('note'))), null);
    saw(scene, [1, 0], ['try note-1', 'try note-1']);
  });

  test('a handled error stands after a later failure', async (scene) => {
    const program = async () => {
      await scene.flaky('card').catch(() => scene.act('invoice'));
      if (scene.firstTime('end')) throw new Error('the database is down');
    };
    assert.equal(await scene.run(program), null);
    assert.deepEqual(scene.effects, ['try card', 'invoice']);
  });

  test('a compensated error is final', async (scene) => {
    const program = async () => {
      await scene.act('reserve');
      try {
        await scene.flaky('charge');
      } catch (error) {
        await scene.act('release');
        throw error;
      }
    };
    assert.match(await scene.run(program), /RangeError: no answer\nThis error is final/);
    assert.deepEqual(scene.effects, ['reserve', 'try charge', 'release']);
    assert.ok(scene.warned('failed after it had only replayed its history'));
  });

  test('a step repeats after an outage', async (scene) => {
    const sub = async () =>
      (await scene.ask('outline', 'a')) + (await scene.ask('sub', 'b', { down: scene.firstTime('try') }));
    assert.equal(await scene.run(step(sub, { name: 'sub' })), 'outline-1sub-2');
    assert.deepEqual(scene.paid, [2, 0]);
  });

  test("a library's error is caught by its class", async (scene) => {
    const lookUp = step(() => Promise.reject(new HttpError('status 404')), { name: 'fetch', errors: [HttpError] });
    const program = async () => {
      await lookUp().catch((error) => error instanceof HttpError && scene.act('missing'));
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    assert.deepEqual(scene.effects, ['missing', '|']);
  });

  test('a fallback stands although the first provider is back', async (scene) => {
    const program = async () => {
      const fallBack = () => scene.ask('second', 'x', { path: '/openai/v1' });
      await scene.act(await scene.ask('first', 'x', { down: !scene.again }).catch(fallBack));
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    saw(scene, [1, 0], ['second-1', '|']);
  });
});

describe('polling a step', () => {
  const isReady = (scene) => step(() => scene.effects.push('poll') >= 3, { name: 'isReady' })();

  test('works in a loop with a wait', async (scene) => {
    const program = async () => {
      while (!(await isReady(scene))) await receive('tick', { timeout: 0.1 });
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    assert.deepEqual(scene.effects, ['poll', 'poll', 'poll', '|']);
  });

  test('with RetryLater is reported', async (scene) => {
    const program = async () => {
      if (!(await isReady(scene)) && !scene.warned('had only replayed its history')) throw new RetryLater(0);
    };
    assert.equal(await scene.run(program), null);
    assert.deepEqual(scene.effects, ['poll']);
  });
});

describe('with changed code', () => {
  test('a deploy that inserts a call diverges', async (scene) => {
    const program = async () => {
      if (scene.again) await scene.ask('guard');
      await scene.agent('x');
      await scene.crash();
    };
    startsWith(await scene.restart(program, STUCK), DIVERGED);
    saw(scene, [4, 0], ['x-1', 'x-2', 'x-3', '|']);
  });

  test('a recorded version keeps a job on its old path', async (scene) => {
    const version = step(() => 1 + scene.again, { name: 'version' });
    const program = async () => {
      if ((await version()) > 1) await scene.ask('guard');
      await scene.agent('x');
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    saw(scene, [4, 0], ['x-1', 'x-2', 'x-3', '|']);
  });

  test('a call that a cache skips diverges', async (scene) => {
    const program = async () => {
      if (scene.firstTime('setup')) await scene.ask('embed');
      await scene.act(await scene.ask('draft', 'x'));
      throw new RetryLater(0);
    };
    startsWith(await scene.run(program, STUCK), DIVERGED);
    saw(scene, [2, 0], ['draft-2']);
  });

  test('a call that a cache skips diverges at the next new call', async (scene) => {
    const program = async () => {
      if (scene.firstTime('setup')) await scene.ask('embed');
      await scene.act(await scene.ask('draft', 'x'));
      if (scene.firstTime('pass')) throw new RetryLater(0);
      await scene.act('publish');
    };
    startsWith(await scene.run(program, STUCK), DIVERGED);
    saw(scene, [2, 0], ['draft-2']);
  });

  const summarize = async (scene, save) => {
    for (const document of scene.again ? ['B'] : ['A', 'B']) {
      await save(`${document}: ${await scene.ask(document, 'Summarize.')}`);
      await scene.crash();
    }
  };

  test("a list that has changed diverges before a step gets another item's reply", async (scene) => {
    startsWith(await scene.restart(() => summarize(scene, scene.act), STUCK), `${DIVERGED} step 'act'`);
    saw(scene, [1, 0], ['A: A-1', '|']);
  });

  test('a list that has changed asks again if no step has used the reply', async (scene) => {
    assert.equal(await scene.restart(() => summarize(scene, (note) => scene.effects.push(note)), STUCK), null);
    saw(scene, [1, 1], ['A: A-1', '|', 'B: B-2']);
  });
});

describe('with other features', () => {
  test('once, emit and sleep repeat nothing, and are no steps', async (scene) => {
    const research = scene.rs.once((topic) => scene.ask('research', topic), { name: 'research' });
    const program = async () => {
      const text = await research('acme');
      await scene.rs.emit('progress');
      await scene.rs.sleep('pause', 0);
      await scene.act(text);
      await scene.crash();
    };
    assert.equal(await scene.restart(program), null);
    saw(scene, [1, 0], ['research-1', '|']);
    const events = [];
    for await (const { type } of scene.job.events()) events.push(type);
    assert.deepEqual(events, ['progress']);
    assert.deepEqual(
      (await scene.job.steps()).map(({ name }) => name),
      ['act'],
    );
  });

  for (const [how, call, jobs] of [
    ['gather', (child) => child.gather([0, 1]), ['child', 'child']],
    ['a call', (child) => child(0), ['child']],
  ]) {
    test(`the child jobs of ${how} are not sent again`, async (scene) => {
      const child = scene.rs.queue('child', () => (scene.effects.push('child'), randomUUID()), { ttl: 0 });
      const program = async () => {
        await scene.act(await scene.ask('sum', String(await call(child))));
        await scene.crash();
      };
      assert.equal(await scene.restart(program), null);
      saw(scene, [1, 0], [...jobs, 'sum-1', '|']);
    });
  }
});
