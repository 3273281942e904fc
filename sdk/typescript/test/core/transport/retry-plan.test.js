import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { RetryPlan } from '../../../dist/core/transport/retry-plan.js';
import { cases } from '../../support/fixtures.js';

function planOf({ busyForMs = Infinity, ...request }) {
  const defaults = { firstAttemptMs: 2500, longestAttemptMs: 10_000, longPollMs: 0, retries: Infinity };
  return new RetryPlan(0, { ...defaults, ...request, busyUntil: busyForMs });
}

describe('the plan of a request', () => {
  for (const { name, request, attempts } of cases('retries', 'requests')) {
    it(name, () => {
      const plan = planOf(request);
      let now = 0;
      for (const { limits, tookMs, failure = {}, chance = 0, decision } of attempts) {
        const { timeoutMs, pollMs, queueMs } = plan.beginAttempt(now);
        assert.deepEqual([timeoutMs, pollMs, queueMs], limits);
        now += tookMs;
        const { action, pauseMs } = plan.decide(now, failure, chance);
        assert.deepEqual([action, Math.round(pauseMs)], decision);
        now += decision[1];
      }
    });
  }

  it('time in which the event loop was blocked does not count', () => {
    const plan = planOf({ withinMs: 4000 });
    plan.beginAttempt(0);
    plan.excuse(60_000);
    assert.equal(plan.decide(62_500, {}, 0).action, 'retry');
    assert.equal(plan.beginAttempt(62_500).timeoutMs, 1500);
  });
});
