// What a waiting job survives: versions, harmless changes and stale thinking. And what a divergence says.

import assert from 'node:assert/strict';
import { describe } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { jobVersion, Meter, receive, step } from 'runstate-cluster-sdk';
import { NO_MODEL_CALL } from '../../../dist/durable/history/divergence.js';
import { forever } from '../../queues/helpers.js';
import { eventually } from '../../support/server.js';
import { test } from '../scene.js';

/** For programs whose replay does no other work. */
const QUICK = { replayTimeout: 0.1 };
const TICKET = [{ role: 'user', content: 'Refund order 17' }];
const offering = (...names) => names.map((name) => ({ type: 'function', function: { name } }));

/** Returns a function that posts JSON through a meter. The provider counts its calls in `scene.paid`. */
function connect(scene, respond = () => Response.json({ id: `msg_${scene.paid}` })) {
  const provider = async (_, { body, headers }) => (
    scene.paid[Number(scene.again)]++,
    respond(JSON.parse(body), headers)
  );
  const { fetch } = new Meter('provider', { rpm: 1000, fetch: provider, runstate: scene.rs });
  return ({ path = '/v1/chat/completions', headers, ...body }) =>
    fetch(`http://provider.test${path}`, { method: 'POST', headers, body: JSON.stringify(body) });
}

/** Runs a job that sends `before` and waits, and that sends `after` in its replay. */
function deployBetween(scene, before, after) {
  const post = connect(scene);
  const program = async () => {
    await (await post({ model: 'gpt-4o', messages: TICKET, ...(scene.again ? after : before) })).text();
    await scene.act('email');
    return receive('ok');
  };
  return scene.restart(program, { approve: true, ...QUICK });
}

describe('with versions', () => {
  /** Deploys a handler that words its first step with `wording`. */
  function deploy(scene, wording, options) {
    const refund = async (order) => {
      await scene.act(`${wording()} ${order}`);
      await receive('ok');
      await scene.act(`pay ${order}`);
    };
    return scene.rs.queue('refunds', refund, { durable: true, ...QUICK, ...options });
  }

  async function begin(scene, queue, order) {
    const job = (scene.job = await queue.send(order));
    await scene.pause();
    return job;
  }

  async function approve(scene, job) {
    await (scene.job = job).send('ok', true);
    return scene.finish();
  }

  const byVersion = () => `ask${jobVersion()}`;

  test('one handler serves old and new jobs', async (scene) => {
    const old = await begin(
      scene,
      deploy(scene, () => 'ask1'),
      'a',
    );
    const young = await begin(scene, deploy(scene, byVersion, { version: 2 }), 'b');
    assert.deepEqual([await approve(scene, old), await approve(scene, young)], [null, null]);
    assert.deepEqual([scene.effects, scene.warned('diverged')], [['ask1 a', 'ask2 b', 'pay a', 'pay b'], 0]);
  });

  test('a later one rescues the jobs from both sides of a deploy that had none', async (scene) => {
    const old = await begin(
      scene,
      deploy(scene, () => 'ask1'),
      'a',
    );
    const young = await begin(
      scene,
      deploy(scene, () => 'ask2'),
      'b',
    );
    assert.match(await approve(scene, old), /^failed: DivergedError.*With RUNSTATE_BUILD/);
    deploy(scene, byVersion, { version: 2 });
    await old.retry();
    assert.deepEqual([await scene.finish(), await approve(scene, young)], [null, null]);
    assert.deepEqual(scene.effects, ['ask1 a', 'ask2 b', 'pay a', 'pay b']);
    assert.equal(scene.warned(`job ${young.id} has diverged under version 1, and tries version 2`), 1);
    assert.equal((await young.status()).attempt, 1);
  });

  test('a job that fits none fails under its own, and a retry tries them again', async (scene) => {
    const [job, tried] = [
      await begin(
        scene,
        deploy(scene, () => 'ask2'),
        'a',
      ),
      [],
    ];
    deploy(scene, () => (tried.push(jobVersion()), 'other'), { version: 3, replayTimeout: 0.02 });
    assert.match(await approve(scene, job), /^failed: DivergedError.*`jobVersion\(\) <= 1`/);
    assert.deepEqual(tried, [1, 2, 3, 1]);
    deploy(scene, byVersion, { version: 3 });
    await job.retry();
    assert.deepEqual([await scene.finish(), scene.effects], [null, ['ask2 a', 'pay a']]);
  });

  test('after a rollback, a newer job is postponed with one warning, and uses no attempt or money', async (scene) => {
    const { rs, server } = scene;
    await rs.setup({ budgets: { refunds: { limit: 5 } } });
    const options = { attempts: 1, budget: { name: 'refunds', reserve: 0.25 } };
    const job = await begin(scene, deploy(scene, byVersion, { version: 2, ...options }), 'a');
    await job.send('ok', true);
    deploy(scene, assert.fail, options);
    for (let round = 0; round < 2; round++) {
      await scene.pause();
      await server.advance(300);
      await eventually(async () => (await job.status()).state === 'waiting');
    }
    assert.equal(scene.warned(`job ${job.id} has run under version 2, so it waits for a worker`), 1);
    deploy(scene, byVersion, { version: 2, ...options });
    assert.deepEqual([await scene.finish(), scene.effects], [null, ['ask2 a', 'pay a']]);
    const { spent, reserved } = await rs
      .scope(await rs.runId())
      .budget('refunds')
      .status();
    assert.deepEqual([Number(spent), Number(reserved)], [0.25, 0]);
  });

  test('after a rollback, an old job waits for the worker whose new call it has made', async (scene) => {
    const deployVersion = (version) => {
      const handle = async () => {
        await receive('first');
        if (version === 2) await scene.act('notify'); // which is safe without a branch, because it follows the wait
        return receive('ok');
      };
      return scene.rs.queue('refunds', handle, { durable: true, attempts: 1, version, ...QUICK });
    };
    const job = await begin(scene, deployVersion(1), 'a');
    await job.send('first', true);
    deployVersion(2);
    await scene.pause();
    await job.send('ok', true);
    deployVersion(1);
    await scene.pause();
    assert.equal(scene.warned(`job ${job.id} has run under version 2`), 1);
    deployVersion(2);
    await scene.server.advance(300);
    assert.deepEqual([await scene.finish(), scene.effects], [true, ['notify']]);
  });

  test("a job tries ten and then the worker's, because they may be dates", async (scene) => {
    const [queue, tried] = [deploy(scene, () => 'ask20270105'), []];
    const job = await begin(scene, queue, 'a');
    deploy(scene, () => (tried.push(jobVersion()), byVersion()), { version: 20270105, replayTimeout: 0.02 });
    assert.equal(await approve(scene, job), null);
    assert.deepEqual(tried.slice(9), [10, 11, 20270105]);
  });
});

describe('no version is needed for', () => {
  const gemini = (model) => ({
    path: `/v1beta/models/${model}:generateContent`,
    contents: [{ role: 'user', parts: [{ text: 'Refund order 17' }] }],
  });
  const inThread = (content) => ({
    path: '/v1/messages',
    thread: { type: 'continue', previous_message_id: 'msg_1' },
    messages: [{ role: 'user', content: [{ type: 'tool_result', tool_use_id: 't1', content }] }],
  });

  for (const [what, before, after] of [
    ['a removed tool', { tools: offering('email', 'faq') }, { tools: offering('email') }],
    ['another Gemini model', gemini('gemini-2.5-flash'), gemini('gemini-2.5-pro')],
    ['another tool result in a thread', inThread('9 in stock'), inThread('8 in stock')],
  ]) {
    test(what, async (scene) => {
      assert.equal(await deployBetween(scene, before, after), true);
      assert.deepEqual([...scene.paid, ...scene.effects], [1, 0, 'email', '|']);
    });
  }

  // A framework's own second request with drop_block looks the same.
  test('another date after a fallback', async (scene) => {
    const post = connect(scene, ({ model }) => Response.json({}, { status: model === 'first' ? 529 : 200 }));
    const program = async () => {
      const messages = [{ role: 'system', content: scene.today }, ...TICKET];
      for (const model of ['first', 'second']) scene.effects.push((await post({ model, messages })).status);
      return receive('ok');
    };
    assert.equal(await scene.restart(program, { approve: true, ...QUICK }), true);
    assert.deepEqual([...scene.paid, ...scene.effects], [2, 0, 529, 200, '|', 529, 200]);
  });
});

describe("Claude's thinking from an earlier system prompt", () => {
  /** Returns an agent that waits after the first of its three turns. Its provider signs thinking with the system prompt. */
  function agent(scene, system, timeout) {
    const post = connect(scene, ({ system, messages, thinking }, headers) => {
      const isStale = messages.some(({ content }) => (content[0].signature ?? system) !== system);
      const drops = thinking?.block_binding?.prefix_mismatch_behavior === 'drop_block';
      const error = { message: 'Invalid `signature`. The block is bound to a different conversation.' };
      scene.effects.push(drops ? headers.get('anthropic-beta') : isStale ? 400 : 200);
      if (isStale && !drops) return Response.json({ error }, { status: 400 });
      const content = [
        { type: 'thinking', signature: system },
        { type: 'text', text: `turn ${messages.length}` },
      ];
      return Response.json({ content });
    });
    return async () => {
      const [messages, headers] = [[...TICKET], { 'anthropic-beta': 'other' }];
      for (let turn = 0; turn < 3; turn++) {
        const response = await post({ path: '/v1/messages', headers, model: 'claude', system: system(turn), messages });
        if (!response.ok) return response.status;
        messages.push({ role: 'assistant', content: (await response.json()).content });
        if (turn === 0) await receive('ok', { timeout });
      }
      return 'done';
    };
  }

  test('is dropped by a second request, with one warning and one record', async (scene) => {
    assert.equal(
      await scene.restart(
        agent(scene, () => scene.today),
        { approve: true },
      ),
      'done',
    );
    const betas = 'other,thinking-binding-controls-2026-08-01';
    assert.deepEqual([scene.effects, scene.warned('with drop_block')], [[200, '|', 400, betas, 400, betas], 1]);
    assert.deepEqual(
      (await scene.job.steps()).map(({ state }) => state),
      Array(4).fill('succeeded'),
    );
  });

  test('is left to the program if no replay has caused it', async (scene) => {
    const program = agent(scene, (turn) => turn, 0);
    assert.match(await scene.run(program, { attempts: 1 }), /its last call of model 'claude' had failed \(status 400/);
    assert.deepEqual(scene.effects, [200, 400]);
  });
});

describe('a divergence names', () => {
  const chat = (changed) => ({
    messages: [
      ...TICKET,
      ...[2, 3, 4, 5, 6, 7, 8, 9].map((at) => ({ role: 'assistant', content: `${at === changed}` })),
    ],
  });

  for (const [before, after, cause] of [
    [chat(0), chat(9), 'differs in: message 9 (assistant).'],
    [chat(0), chat(5), 'differs in: messages.'],
    [{}, { stream: true, response_format: { type: 'json_object' } }, 'differs in: streaming, output schema.'],
    [{ tools: offering('search') }, { tools: offering('write') }, 'lacks the tools search.'],
    [{}, { path: '/v1/messages' }, 'now calls another API.'],
  ]) {
    test(`a request that ${cause}`, async (scene) => {
      const result = await deployBetween(scene, before, after);
      assert.ok(result.includes(` ${cause} If the job's code has changed`), result);
    });
  }

  const [ask, auditLog] = ['ask', 'auditLog'].map((name) => step(() => {}, { name }));
  const diverge = (scene, before, after, options = QUICK) =>
    scene.restart(() => (scene.again ? after() : before().then(() => receive('ok'))), { approve: true, ...options });

  for (const [what, before, after, cause] of [
    ['a position', () => ask(17, 40), () => ask(17, 400), 'differs in: argument 2.'],
    ['no key that may be data', () => ask({ 'a@b.test': 1 }), () => ask({ 'c@d.test': 1 }), 'differs in: argument 1.'],
    ['an inserted step', ask, auditLog, "It came to step 'auditLog' instead."],
    ['an early return', ask, () => {}, 'It returned instead.'],
  ]) {
    test(what, async (scene) => {
      const result = await diverge(scene, before, after);
      assert.ok(result.includes(` ${cause} If the job's code has changed`), result);
      assert.ok(result.includes(`set a longer replayTimeout. ${NO_MODEL_CALL}`), result);
    });
  }

  test('a changed amount but not its values', async (scene) => {
    const asking = (totalDue) => () => scene.act('read').then(() => ask({ order: 'order-17', totalDue }));
    const result = await diverge(scene, asking(40.25), asking(400.75), { version: 2, ...QUICK });
    assert.match(
      result,
      /step 'ask' \(record 3\) within 0\.1 s, and the wait for 'ok' \(record 5\) comes after it\. .* in: totalDue\./,
    );
    assert.doesNotMatch(result + (await scene.bodies()), /40\.25|400\.75/);
  });
});

test('a branch that is slower at the wake than in the first run is no divergence', async (scene) => {
  const approve = async (team) => {
    if (team === 'finance' && !scene.again) await forever();
    if (team === 'legal' && scene.again) await sleep(1500);
    await scene.act(team);
    return team === 'legal' ? receive('ok') : true;
  };
  const result = await scene.restart(() => Promise.all(['legal', 'finance'].map(approve)), { approve: true });
  assert.deepEqual(
    [result, scene.effects],
    [
      [true, true],
      ['legal', '|', 'finance'],
    ],
  );
});
