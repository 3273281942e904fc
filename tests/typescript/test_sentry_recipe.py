"""Type-check and run `sdk/examples/recipes/monitoring.ts`, with a transport that sends nothing."""

import pytest

import runstate.testing
from chaos.harness.node_sdk import PACKAGE
from tests.integration.support.doc_examples import Block, compile_typescript, reader, run
from tests.sdk.support.pythons import SDK

pytestmark = pytest.mark.slow

# Two jobs overlap in each of their attempts, and fail.
WORKER = """import assert from 'node:assert/strict';
import * as Sentry from '@sentry/node';
import runstate from 'runstate-cluster-sdk';
import './monitoring.js';

const events: any[] = [];
const send = async ([, items]: any) => (events.push(...items.map((item: any) => item[1])), {});
const transport = () => ({ send, flush: async () => true });
const options = { dsn: 'http://test@sentry.invalid/1', transport, integrations: [], stackParser: () => [] };
class Client extends Sentry.Client {
  constructor() {
    super(options);
  }
  eventFromException = async (error: any) => ({ message: error.cause.message });
  eventFromMessage = async () => ({});
}
Sentry.setCurrentClient(new Client());

let release: (() => void) | undefined;
async function fail(customer: string) {
  if (release) release = void release();
  else await new Promise<void>((resolve) => (release = resolve));
  throw new Error(`failure of ${customer}`);
}
const reports = runstate.queue('reports', fail, { attempts: 2, backoff: 0, concurrency: 2 });
const [jobs, expected] = [[] as any[], [] as unknown[]];
for (const customer of ['acme', 'globex']) {
  await runstate.use(runstate.child('request', { key: customer, tags: { customer } }), async () => {
    jobs.push(await reports.send(customer));
    const tags = { customer, queue: 'reports', job: jobs.at(-1).id, run: await runstate.runId() };
    expected.push([`failure of ${customer}`, tags]);
  });
}
const stop = new AbortController();
const worker = runstate.serve({ signal: stop.signal });
await Promise.allSettled(jobs.map((job) => job.result()));
stop.abort();
await worker;
await Sentry.flush(30_000);
assert.deepEqual(events.map((event) => [event.message, event.tags]).sort(), expected);
"""


def test_sentry_gets_each_final_failure_with_the_tags_of_its_own_job(tmp_path):
    recipe = Block("ts", "// monitoring.ts\n" + (SDK / "examples/recipes/monitoring.ts").read_text(encoding="utf-8"))
    worker = Block("ts", WORKER)
    # @sentry/node takes `captureException` from this package, and is four times as large with its dependencies.
    (tmp_path / "node_modules/@sentry").mkdir(parents=True)
    (tmp_path / "node_modules/@sentry/node").symlink_to(PACKAGE / "node_modules/@sentry/core")
    compile_typescript({"example": [recipe, worker]}, tmp_path)
    with runstate.testing.server() as server:
        run([worker], reader(server.environ(), "default"), tmp_path / "example", warns=["will be retried"])
