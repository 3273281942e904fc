// Every verb on the default export, as an application calls them.

import assert from 'node:assert/strict';
import runstate, { context, StoppedError } from 'runstate-cluster-sdk';

runstate.configure({ worker: 'translator-0' });
await runstate.setup({
  limits: { dictionary: { max: 100, per: 'hour' } },
  slots: { translators: { max: 2 } },
  budgets: { fees: { limit: 5 } },
});

let calls = 0;
async function translate(word: string) {
  calls++;
  assert.equal(context()?.signal.aborted, false);
  return { text: word.toUpperCase(), fee: 0.02 };
}
const pooled = runstate.slots('translators', runstate.limit('dictionary', translate));
const paid = runstate.budget('fees', pooled, { reserve: 0.1, cost: ({ fee }) => fee });
const shared = runstate.once(paid, { name: 'translate', attempts: 2 });

const words = runstate.queue('words', async (word: string) => (await shared(word)).text);
const worker = runstate.serve();
assert.equal(await words('ja'), 'JA');
assert.deepEqual(await words.gather(['ja', 'nein'], { need: 2 }), ['JA', 'NEIN']);
assert.equal(calls, 2);
assert.equal(
  (
    await runstate
      .scope(await runstate.runId())
      .budget('fees')
      .status()
  ).spent,
  '0.04',
);

await runstate.take('dictionary');
await Promise.all([runstate.together('proofread', 2), runstate.together('proofread', 2)]);
await runstate.sleep('pause', 0);

const glossary = runstate.child();
await glossary.runId();
await runstate.stop();
await worker;
await assert.rejects(glossary.take('dictionary'), StoppedError);

const reprint = runstate.run('reprint');
await reprint.finish();
assert.equal((await reprint.status()).run.state, 'finished');
