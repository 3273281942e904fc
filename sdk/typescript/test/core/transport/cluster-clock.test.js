import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { ClusterClock } from '../../../dist/core/transport/http.js';
import { cases } from '../../support/fixtures.js';

const EPOCH_MS = 1_800_000_000_000;

describe("the estimate of the cluster's time", () => {
  for (const { name, responses } of cases('retries', 'clocks')) {
    it(name, (t) => {
      let ms = 0;
      t.mock.method(process.hrtime, 'bigint', () => BigInt(ms) * 1_000_000n);
      t.mock.method(Date, 'now', () => ms);
      const clock = new ClusterClock();
      for (const [sentMs, heardMs, dateMs, expectedMs] of responses) {
        ms = heardMs;
        clock.record(new Date(EPOCH_MS + dateMs).toUTCString(), heardMs - sentMs);
        assert.equal(clock.read() - EPOCH_MS, expectedMs);
      }
    });
  }
});
