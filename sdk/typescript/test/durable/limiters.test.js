// Parallel branches share a limiter, and take their results by position.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import pLimit from 'p-limit';
import { context, NonRetryableError, receive, RetryLater, step } from 'runstate-cluster-sdk';
import { STUCK, test } from './scene.js';

const PAGES = [0, 1, 2, 3];
const REORDERED = 'in another order than the first time';

/** Each of the `failing` pages fails at its first request. */
function makeSite(...failing) {
  const requests = [];
  const serve = async (page) => {
    const fails = failing.includes(page) && !requests.includes(page);
    requests.push(page);
    if (fails) throw new RangeError(`no page ${page}`);
    return sleep(20, page);
  };
  const assertRepeatedOnlyFailures = () => assert.deepEqual(requests.toSorted(), [...PAGES, ...failing].sort());
  return { requests, fetch: step(serve, { name: 'fetch' }), assertRepeatedOnlyFailures };
}

/** Returns the branches by page. They ask for their permits in this `order`. */
function limited(work, permits, order = PAGES) {
  const limit = pLimit(permits);
  const branches = new Map(order.map((page) => [page, limit(() => work(page))]));
  return order.toSorted().map((page) => branches.get(page));
}

async function throwFirst(branches) {
  await Promise.allSettled(branches);
  return Promise.all(branches);
}

async function throwAll(branches) {
  const errors = (await Promise.allSettled(branches)).flatMap(({ reason }) => reason ?? []);
  if (errors.length > 0) throw new AggregateError(errors, 'the crawl has failed');
  return Promise.all(branches);
}

const countWarnings = (scene) => scene.server.warnings.filter((text) => text.includes(REORDERED)).length;

describe('a passing error under a limiter', { concurrency: true }, () => {
  for (const permits of [1, 2]) {
    test(`of ${permits} starts no step before the attempt fails`, async (scene) => {
      const site = makeSite(0);
      assert.deepEqual(await scene.run(() => Promise.all(limited(site.fetch, permits)), { attempts: 2 }), PAGES);
      site.assertRepeatedOnlyFailures();
    });
  }

  test('starts no step while it is being written', async (scene) => {
    const site = makeSite(0);
    const writing = Promise.withResolvers();
    const { proxy, client } = await scene.proxied();
    scene.rs = client;
    proxy.fault = async ({ path }) => {
      if (!path.endsWith('/steps') || site.requests.length === 0) return;
      writing.resolve();
      await sleep(300);
    };
    const crawl = () => Promise.all([site.fetch(0), writing.promise.then(() => site.fetch(1))]);
    assert.match(await scene.run(crawl, { attempts: 1 }), /no page 0/);
    assert.deepEqual(site.requests, [0]);
  });

  test('of a sub-agent sends no job before the lead fails', async (scene) => {
    const handle = (page) => {
      scene.effects.push(page);
      if (scene.firstTime('bug')) throw new NonRetryableError('a bug');
      return page;
    };
    const pages = scene.rs.agent('pages', handle);
    assert.match(await scene.run(() => Promise.all(limited(pages, 1)), { isAgent: true }), /a bug/);
    assert.deepEqual(scene.effects, [0]);
    await scene.job.retry();
    assert.deepEqual(await scene.finish(), PAGES);
  });

  for (const join of [throwFirst, throwAll]) {
    test(`uses one attempt although every branch has failed, with ${join.name}`, async (scene) => {
      const site = makeSite(...PAGES);
      const program = async () => {
        const pages = await join(limited(site.fetch, 2));
        await receive('ok');
        return pages;
      };
      assert.deepEqual(await scene.restart(program, { approve: true, attempts: 2, ...STUCK }), PAGES);
      site.assertRepeatedOnlyFailures();
      assert.equal(countWarnings(scene), 0);
    });
  }

  test('is final for only one attempt after a stall', async (scene) => {
    const site = makeSite(0);
    const program = async () => {
      await Promise.all([scene.act('overlap 1'), scene.act('overlap 2')]);
      return throwFirst(limited(site.fetch, context().attempt < 3 ? 1 : 2));
    };
    assert.deepEqual(await scene.run(program, { attempts: 3, ...STUCK }), PAGES);
  });

  test('runs again although a later one is final', async (scene) => {
    const site = makeSite(0, 1);
    const book = async () => {
      await site.fetch(3);
      await site.fetch(1).catch(async (error) => {
        await site.fetch(2); // the clean-up
        if (context().attempt === 1) throw error;
      });
      return 'released';
    };
    const result = await scene.run(() => throwAll([site.fetch(0), book()]), { attempts: 3, ...STUCK });
    assert.deepEqual(result, [0, 'released']);
    assert.deepEqual(site.requests.toSorted(), [0, 0, 1, 2, 3]);
  });

  test('uses up the attempts if the model call of its clean-up always differs', async (scene) => {
    const site = makeSite(1);
    const book = async () => {
      await site.fetch(3);
      await site.fetch(1).catch(async (error) => {
        await site.fetch(2);
        await scene.ask('apology', `number ${scene.paid[0]}`);
        throw error;
      });
    };
    const error = await scene.run(() => Promise.all([site.fetch(0), book()]), { attempts: 2, ...STUCK });
    assert.match(error, /no page 1/);
    assert.equal(scene.paid[0], 3); // two in the second attempt, before and after its restart
  });

  test('names the remedy if one permit has made it final', async (scene) => {
    const site = makeSite(0);
    const error = await scene.run(() => throwFirst(limited(site.fetch, 1)), { attempts: 2 });
    assert.match(error, /as under a limiter of one, take the permit inside the step/);
    assert.deepEqual(site.requests, PAGES);
  });
});

describe('a limiter that admits branches in another order', { concurrency: true }, () => {
  for (const permits of [1, 2]) {
    test(`lets recorded calls overtake with ${permits} permits, and only the first replay warns`, async (scene) => {
      const site = makeSite();
      const program = async () => {
        const pages = await Promise.all(limited(site.fetch, permits, scene.again ? PAGES.toReversed() : PAGES));
        await receive('ok');
        if (scene.firstTime('restart')) throw new RetryLater(0);
        return pages;
      };
      assert.deepEqual(await scene.restart(program, { approve: true, attempts: 1, ...STUCK }), PAGES);
      site.assertRepeatedOnlyFailures();
      assert.equal(countWarnings(scene), 1);
    });
  }

  test('is not stuck while a step that has overtaken is running', async (scene) => {
    const serve = async (page) => {
      if (page === 2) await scene.crash().then(() => sleep(1500 * STUCK.replayTimeout));
      return page;
    };
    const fetch = step(serve, { name: 'fetch' });
    const program = async () => {
      const crawl = Promise.all(limited(fetch, 1, scene.again ? [2, 1, 0] : [0, 1, 2]));
      if (scene.again) await scene.act('a new call, which waits for the replay');
      return crawl;
    };
    assert.deepEqual(await scene.restart(program, { attempts: 1, ...STUCK }), [0, 1, 2]);
  });

  test('diverges and names the remedy if new calls hold all permits', async (scene) => {
    const site = makeSite(0);
    const program = () => Promise.all(limited(site.fetch, 1, context().attempt === 1 ? PAGES : PAGES.toReversed()));
    assert.match(await scene.run(program, STUCK), /may hold all its permits\. Take the permit inside the step/);
    assert.deepEqual(site.requests, [0]);
  });
});

describe('a diverged job', { concurrency: true }, () => {
  test('never lets a changed call overtake', async (scene) => {
    const program = async () => {
      await Promise.all([scene.act(scene.again ? 'pay 400' : 'pay 40'), scene.act('log')]);
      await receive('ok');
    };
    assert.match(await scene.restart(program, { approve: true, ...STUCK }), /The call that came instead differs/);
    assert.deepEqual(scene.effects, ['pay 40', 'log', '|']);
  });

  test('leaves the message of its open wait unread', async (scene) => {
    const program = async () => {
      if (!scene.again) await scene.act('check');
      scene.effects.push(await receive('ok'));
    };
    assert.match(await scene.restart(program, { approve: true, ...STUCK }), /It came to the wait for 'ok' instead/);
    assert.deepEqual(scene.effects, ['check', '|']);
  });
});
