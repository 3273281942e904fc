import assert from 'node:assert/strict';
import { getEventListeners } from 'node:events';
import { describe, it } from 'node:test';
import { sleep, startTimer } from '../../../dist/core/runtime/clock.js';
import { SingleFlightCache } from '../../../dist/core/runtime/single-flight.js';
import { startProgram } from '../../support/program.js';
import { deferred, HANG_MS } from '../../support/server.js';

describe('timers', () => {
  it('wait for 30 days, which is more than setTimeout can', (t) => {
    t.mock.timers.enable({ apis: ['setTimeout'] });
    const [callback, ms] = [t.mock.fn(), 30 * 86_400_000];
    startTimer(ms, callback);
    t.mock.timers.tick(2 ** 31 - 1);
    t.mock.timers.tick(ms - 2 ** 31);
    assert.equal(callback.mock.callCount(), 0);
    t.mock.timers.tick(1);
    assert.equal(callback.mock.callCount(), 1);
  });
});

describe('a signal', () => {
  it('has one listener for any number of waits, and none after them', async () => {
    const controller = new AbortController();
    const { signal } = controller;
    const waits = Array.from({ length: 100 }, () => sleep(1, signal));
    assert.equal(getEventListeners(signal, 'abort').length, 1);
    await Promise.all(waits);
    assert.equal(getEventListeners(signal, 'abort').length, 0);

    const later = sleep(60_000, signal);
    controller.abort();
    await assert.rejects(later, { name: 'AbortError' });
  });
});

describe('a cached lookup', { concurrency: true }, () => {
  const IMPORTS = `
    import { sleep } from './dist/core/runtime/clock.js';
    import { detach } from './dist/core/runtime/call-state.js';
    import { SingleFlightCache } from './dist/core/runtime/single-flight.js';
    const cache = new SingleFlightCache();`;

  it('is shared, survives the abort of one caller, and is retried after a failure', async () => {
    const [cache, controller, found] = [new SingleFlightCache(), new AbortController(), deferred()];
    await assert.rejects(cache.get(['gpu'], () => Promise.reject(new Error('outage'))));
    const [first, second] = [
      cache.get(['gpu'], () => found.promise, controller.signal),
      cache.get(['gpu'], assert.fail),
    ];
    controller.abort();
    await assert.rejects(first, { name: 'AbortError' });
    found.resolve('p1');
    assert.equal(await second, 'p1');
  });

  it('keeps the process alive for a caller, although background work started it', async (t) => {
    const source = `${IMPORTS}
      detach(() => cache.get(['gpu'], () => sleep(300)));
      await cache.get(['gpu']);`;
    assert.equal(await startProgram(t, source, {}).exited, 0);
  });

  it('lets the process exit when its caller has aborted', { timeout: HANG_MS }, async (t) => {
    const source = `${IMPORTS}
      await cache.get(['gpu'], () => sleep(3_600_000), AbortSignal.timeout(10)).catch(() => {});`;
    assert.equal(await startProgram(t, source, {}).exited, 0);
  });
});
