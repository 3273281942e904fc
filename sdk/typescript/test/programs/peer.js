// The Node side of the tests in tests/typescript/test_interop*.py. It performs one action and reports its outcome.
//
// Usage: node peer.js ACTION ARGUMENTS_AS_JSON. The SDK's environment variables identify the cluster.

import { existsSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import rs, { context, Meter, refusalOf, RunstateError } from 'runstate-cluster-sdk';
import { report } from './output.js';

const actions = {
  once({ name, args = [], key, attempts, error, reserve }) {
    let work = () => {
      report('ran', { attempt: context().attempt });
      if (error) throw new RangeError(error);
      return 'from node';
    };
    if (reserve) work = rs.budget('llm', work, { reserve });
    return rs.once(work, { name, attempts, key: key && (() => key) })(...args);
  },

  send: ({ input, options }) => rs.queue('reviews', options)(input),

  gather: ({ inputs }) => rs.queue('reviews').gather(inputs),

  namedGather: ({ inputs, name }) => rs.queue('reviews', { key: String }).gather(inputs, { name }),

  serve({ options = {}, error }) {
    if (options.budget) options.budget.cost = (result) => result.usd;
    const review = (input) => {
      if (error) throw new RangeError(error);
      return { input, by: 'node', usd: 0.0004 };
    };
    rs.queue('reviews', review, options);
    return rs.serve();
  },

  /** Serves one request, which gathers from a Python queue. Returns its spans, if it records any. */
  async relay({ traced }) {
    const spans = traced ? (await import('../support/tracing.js')).recordSpans() : () => [];
    const stop = new AbortController();
    rs.queue('research', (topic) =>
      rs
        .queue('steps')
        .gather([topic])
        .finally(() => stop.abort()),
    );
    await rs.serve({ signal: stop.signal });
    return spans().map((span) => [span.name, span.parentSpanContext.spanId, span.spanContext().spanId]);
  },

  setup: (options) => rs.setup(options),

  limit: ({ options }) => rs.limit('search', () => 'admitted', options)(),

  slots: ({ options }) => rs.slots('browser', () => 'admitted', options)(),

  /** Streams chat completions through a meter, and returns how each ended. */
  async meter({ options, url, requests }) {
    const { default: OpenAI } = await import('openai');
    const client = new OpenAI({ baseURL: url, apiKey: 'test', fetch: new Meter('openai', options).fetch });
    const outcomes = [];
    for (const request of requests) {
      const stream = client.chat.completions.stream(request);
      outcomes.push(
        await stream.done().then(
          () => 'done',
          (error) => refusalOf(error)?.message ?? String(error),
        ),
      );
    }
    return outcomes;
  },

  sleep: ({ name, duration }) => rs.sleep(name, duration),

  together: ({ name, count }) => rs.together(name, count),

  /** Creates a pool and holds a claim with each name, and tries an ID that a proxy would resolve to the run's. */
  async useNames({ names, deadline }) {
    const runId = await rs.run('names', { deadline }).runId();
    const [pools, leases] = [[], []];
    for (const name of names) {
      pools.push((await rs.pools.ensure(name, { capacity: 1 })).name);
      leases.push(await rs.scope(runId).claim(name).acquire());
    }
    for (const lease of leases) {
      await lease.renew();
      await lease.release();
    }
    const moved = rs.scope(`x/../${runId}`);
    const movedId = await Promise.all([moved.status(), moved.cancel()].map((call) => call.catch(({ name }) => name)));
    return { runId, pools, movedId };
  },

  /** Holds a claim, and blocks the event loop until a file exists. */
  async block({ leaseSeconds, untilFile }) {
    const runId = await rs.runId();
    const hold = (lease) => {
      report('blocking', { runId, generation: lease.generation });
      while (!existsSync(untilFile)) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 20);
      lease.throwIfLost();
      return 'kept';
    };
    return rs.scope(runId).claim('report').run(hold, { leaseSeconds });
  },

  /** Opens a connection and leaves it idle. Once a file exists, waits for a message. */
  async receiveLater({ runId, afterFile }) {
    const mailbox = rs.scope(runId).mailbox('work');
    await mailbox.receive();
    await sleep(200);
    report('connected');
    while (!existsSync(afterFile)) await sleep(20);
    return (await mailbox.receive({ waitMs: 30_000 })).data;
  },

  /** Takes one unit, which opens a connection, and `count` more once a file exists. */
  async takeLater({ count, afterFile }) {
    await rs.take('search');
    report('connected');
    while (!existsSync(afterFile)) await sleep(20);
    await Promise.all(Array.from({ length: count }, () => rs.take('search')));
  },
};

const [action, json] = process.argv.slice(2);
try {
  report('outcome', { result: (await actions[action](JSON.parse(json))) ?? null });
} catch (error) {
  if (!(error instanceof RunstateError || error instanceof RangeError)) throw error;
  report('outcome', { error: error.name, message: error.message, attempts: error.attempts });
}
