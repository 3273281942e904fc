// The spans of jobs. OpenTelemetry is global, so this file has its own process, and each test its own queue names.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { context as active, createTraceState, ROOT_CONTEXT, SpanKind, SpanStatusCode, trace } from '@opentelemetry/api';
import { suppressTracing } from '@opentelemetry/core';
import { context, receive, RetryLater } from 'runstate-cluster-sdk';
import { forever, start } from '../queues/helpers.js';
import { deferred, eventually } from '../support/server.js';
import { FREQUENT_CHECKS, useTimings } from '../support/timings.js';
import { recordSpans } from '../support/tracing.js';

const ended = recordSpans();
const named = (name) => ended().filter((span) => span.name === name);
const spans = (name, count) => eventually(() => named(name).length === count && named(name));
const idOf = (span) => span.spanContext().spanId;
const outcome = ({ status, attributes }) => (status.code === SpanStatusCode.ERROR ? attributes['error.type'] : 'ok');

const WEB = { traceId: '4bf92f3577b34da6a3ce929d0e0e4736', spanId: '00f067aa0ba902b7', traceFlags: 1 };
const inWebSpan = (work, more) => active.with(trace.setSpanContext(ROOT_CONTEXT, { ...WEB, ...more }), work);
const messaging = (operation, queue) => ({
  'messaging.system': 'runstate',
  'messaging.operation.type': operation,
  'messaging.operation.name': operation,
  'messaging.destination.name': queue,
});

describe('tracing', { concurrency: true }, () => {
  it('follows a request through send, its attempt and gather', async (t) => {
    const { rs, serve } = await start(t);
    const steps = rs.queue('steps', () => idOf(trace.getActiveSpan()));
    const research = rs.queue('research', () => steps.gather(['secret a', 'secret b']), { key: () => 'tides' });
    const job = await inWebSpan(() => research.send('secret'), { traceState: createTraceState('vendor=7') });
    serve();
    const activeInSteps = await job.result();
    const [[send], [attempt]] = [await spans('send research', 1), await spans('process research', 1)];
    const [[gather], members] = [await spans('send steps', 1), await spans('process steps', 2)];

    const id = { 'messaging.message.id': job.id };
    const work = { 'runstate.key': 'research:tides', 'runstate.run': await rs.runId(), 'runstate.attempt': 1 };
    assert.deepEqual(send.attributes, { ...messaging('send', 'research'), ...id });
    assert.deepEqual(attempt.attributes, { ...messaging('process', 'research'), ...id, ...work });
    assert.deepEqual(gather.attributes, { ...messaging('send', 'steps'), 'messaging.batch.message_count': 2 });
    const chain = [send, attempt, gather, members[0]];
    assert.deepEqual(
      chain.map((span) => [span.kind, span.parentSpanContext.spanId, span.links.map((link) => link.context.spanId)]),
      [
        [SpanKind.PRODUCER, WEB.spanId, []],
        [SpanKind.CONSUMER, idOf(send), [idOf(send)]],
        [SpanKind.PRODUCER, idOf(attempt), []],
        [SpanKind.CONSUMER, idOf(gather), [idOf(gather)]],
      ],
    );
    const { traceId, traceState } = members[1].spanContext();
    assert.deepEqual([traceId, traceState.get('vendor')], [WEB.traceId, '7']);
    assert.deepEqual(activeInSteps.sort(), members.map(idOf).sort());
  });

  it('starts a trace for a job that was sent outside a span, whatever was active in serve', async (t) => {
    const { rs, serve } = await start(t);
    const queue = rs.queue('untraced', String);
    inWebSpan(() => serve());
    await queue(1);
    const [{ parentSpanContext, links }] = await spans('process untraced', 1);
    assert.deepEqual([parentSpanContext, links], [undefined, []]);
    assert.equal(named('send untraced').length, 0);
  });

  it('keeps the decision not to sample a trace', async (t) => {
    const { rs, serve } = await start(t);
    const queue = rs.queue('unsampled', () => trace.getActiveSpan().spanContext().traceId);
    const { stop } = serve();
    assert.equal(await inWebSpan(() => queue(1), { traceFlags: 0 }), WEB.traceId);
    await stop();
    assert.deepEqual(named('process unsampled'), []);
  });

  it('sends a job without the parts of its context that the cluster would reject', async (t) => {
    const { rs, serve } = await start(t);
    const queue = rs.queue('odd', () => trace.getActiveSpan().spanContext().traceId === WEB.traceId);
    serve();
    const traceState = ['a', 'b', 'c'].reduce((state, key) => state.set(key, 'x'.repeat(200)), createTraceState());
    assert.equal(await inWebSpan(() => queue(1), { traceState }), true);
    assert.equal(await inWebSpan(() => active.with(suppressTracing(active.active()), () => queue(2))), false);
  });

  it('marks a failure and a timeout as errors, but not RetryLater', async (t) => {
    const { rs, serve } = await start(t);
    const outcomes = [
      () => Promise.reject(new RetryLater(0)),
      () => Promise.reject(new RangeError('no')),
      forever,
      String,
    ];
    const queue = rs.queue('flaky', () => outcomes.shift()(), { backoff: 0, timeout: '50ms' });
    serve();
    await queue(1);
    assert.deepEqual((await spans('process flaky', 4)).map(outcome), ['ok', 'RangeError', 'TimeoutError', 'ok']);
  });

  it('marks a send that fails', async (t) => {
    const { rs, server } = await start(t);
    const queue = rs.queue('refused');
    await queue.send(1);
    await server.client().stop();
    await assert.rejects(inWebSpan(() => queue.send(2)));
    assert.deepEqual(named('send refused').map(outcome), ['ScopeCancelledError']);
  });

  it("marks no error for a durable job's wait, and no second send in its replay", async (t) => {
    const { rs, serve } = await start(t);
    const handler = async () => (await rs.queue('drafts').send(1), receive('approval'));
    const job = await rs.queue('approvals', handler, { durable: true }).send(1);
    serve();
    await spans('process approvals', 1);
    await job.send('approval', true);
    assert.deepEqual((await spans('process approvals', 2)).map(outcome), ['ok', 'ok']);
    assert.equal(named('send drafts').length, 1);
  });

  for (const [what, expected, interrupt] of [
    ['returned at shutdown', 'ok', ({ worker }) => worker.stop()],
    ['cancelled', 'ok', ({ job }) => job.cancel()],
    ['replaced', 'LeaseLostError', ({ server }) => server.advance(31)],
  ]) {
    it(`ends the span of a handler that never returns, if its job is ${what}`, async (t) => {
      useTimings(FREQUENT_CHECKS);
      const { rs, server, serve } = await start(t);
      const started = deferred();
      const handler = () => (started.resolve(context()), forever());
      const [job, worker] = [await rs.queue(what, handler).send(1), serve()];
      await started.promise;
      await interrupt({ worker, job, server });
      assert.deepEqual((await spans(`process ${what}`, 1)).map(outcome), [expected]);
    });
  }
});
