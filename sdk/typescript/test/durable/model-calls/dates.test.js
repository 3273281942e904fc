// `jobStartedAt`, and the warning about today's date in a request.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { jobStartedAt, receive, step } from 'runstate-cluster-sdk';
import { spellings } from '../../../dist/durable/warnings.js';
import { cases } from '../../support/fixtures.js';
import { test } from '../scene.js';

// With tomorrow's date, the tests also pass across midnight.
const TODAY = [0, 86_400_000].map((ms) => new Date(Date.now() + ms).toDateString()).join(' or ');

describe('dates', { concurrency: true }, () => {
  it('have the spellings of the fixture', () => {
    const texts = [...cases('dates', '2027-01-02'), ...cases('dates', 'others')];
    assert.deepEqual(
      texts.filter((text) => spellings(2027, 1, 2).test(text)),
      cases('dates', '2027-01-02'),
    );
  });

  test('the start time survives a restart without records', async (s) => {
    const before = jobStartedAt();
    const started = await s.runTwice(jobStartedAt);
    assert.ok(before <= started && started <= new Date());
  });

  test('a job that first asks after a wait gets the time of its first record', async (s) => {
    const started = await s.restart(() => receive('ok').then(() => jobStartedAt().getTime()), { approve: true });
    assert.equal(started, (await s.job.steps())[0].at.getTime());
  });

  for (const source of ['clock', 'input', 'step', 'once', 'message', 'jobStartedAt']) {
    test(`one in a user message is reported only without a source: ${source}`, async (s) => {
      const program = async () => {
        if (source === 'step' || source === 'once') await s.rs[source](() => TODAY, { name: 'read' })();
        if (source === 'jobStartedAt') jobStartedAt();
        await receive('ok');
        for (const topic of ['tides', 'lakes']) await s.ask('draft', `Research ${topic}. It is ${TODAY}.`);
      };
      s.job = await s.rs.queue('tickets', program, { durable: true }).send(source === 'input' ? TODAY : '');
      await s.job.send('ok', source === 'message' ? TODAY : '');
      assert.deepEqual([await s.finish(), s.warned("today's date")], [null, Number(source === 'clock')]);
    });
  }

  for (const nested of [0, 1]) {
    test(`in a step, a date and an endpoint are reported only before a nested step: ${nested}`, async (s) => {
      const agent = async () => {
        await s.ask('draft', TODAY);
        await s.meter.endpoint('http://provider.test', () => nested && s.act('publish'));
      };
      await s.run(() => step(agent, { name: 'agent' })());
      assert.deepEqual([s.warned("today's date"), s.warned('does not record meter.endpoint')], [nested, nested]);
    });
  }
});
