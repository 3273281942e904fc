// How an attempt ends, with the cases of the Python SDK.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { RetryLater } from 'runstate-cluster-sdk';
import { AttemptEnd } from '../../../dist/durable/state/attempt-end.js';
import { Restart } from '../../../dist/durable/state/restarts.js';
import { cases } from '../../support/fixtures.js';

const NOW = 100_000;
const REPORT = {
  pause: (end, seconds) => end.notePause({ resumesAt: 1000 * seconds, closesAt: NOW }),
  withdraw: (end) => end.withdraw(end.pauses),
  'job ended': (end) => end.noteJobEnded(),
  deadline: (end, seconds) => end.noteDeadline({}, 1000 * seconds),
  awaited: (end, targets) => end.noteAwaited(targets),
  keep: (end, groupId) => end.keepGroup(groupId),
  restart: (end) => end.noteRestart(new Restart('it has a message to receive')),
  stop: (end, cause) => end.stop(cause === 'error' ? new Error('final') : new RetryLater(cause)),
  handler: (end, how) => end.noteHandlerEnd(how),
};

function summarize(end, error) {
  if (error === undefined) return { kind: end.hasSucceeded ? 'succeed' : 'raise' };
  if (!(error instanceof RetryLater)) return { kind: 'fail' };
  return { kind: error instanceof Restart ? 'restart' : 'pause', seconds: error.delayMs / 1000 };
}

describe('the end of an attempt', () => {
  for (const { name, events, decision, mayRestart = false, ...progress } of cases('attempt-ends', 'attempts')) {
    it(name, () => {
      const end = new AttemptEnd(mayRestart);
      for (const [event, value] of events) REPORT[event](end, value);
      const { error, targets } = end.decide(NOW, progress);
      assert.deepEqual({ ...summarize(end, error), ...(targets && { targets }) }, decision);
    });
  }
});
