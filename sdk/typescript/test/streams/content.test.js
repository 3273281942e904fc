// A stream has what its program has chosen, and nothing else.

import assert from 'node:assert/strict';
import { it } from 'node:test';
import { ask, ConfigError, DivergedError, NonRetryableError, part, RetryLater, sse, step } from 'runstate-cluster-sdk';
import { StreamedCall } from '../../dist/llm/adapters/recording/streamed-call.js';
import { findMisspelling, parseChoice } from '../../dist/streams/choices.js';
import { JobStream } from '../../dist/streams/job-streams.js';
import { connect, REPLY, REQUEST, sse as event, STREAMED, streamOf } from '../durable/models.js';
import { test } from '../durable/scene.js';
import { cases } from '../support/fixtures.js';
import { eventually, HANG_SECONDS } from '../support/server.js';
import { follow, pageOf, readAll, runAgent, startAgent } from './pages.js';

const EVERYTHING = { reasoning: true, tools: true };
const CHOSEN = { reasoning: true, tools: ['refund', 'web_search_call'] };

/** Returns the kind, name and text of each part, after a response and the request that follows it. */
function partsAfter(choice, { api, events, next }, asksForStream = true) {
  const parts = new Map();
  const add = (id, text, { reset } = {}) => parts.set(id, (reset ? '' : (parts.get(id) ?? '')) + text);
  const stream = new JobStream({ add, hasDetails: true }, parseChoice(choice));
  const call = new StreamedCall({ name: '', number: 0 }, stream, api, asksForStream);
  events.forEach((event) => call.add(event));
  const key = call.end({ failed: false, isCutOff: false }) ?? 'none';
  new StreamedCall({ name: '', number: 0 }, stream, api, asksForStream).begin(() => next);
  return [...parts].map(([{ kind, name = null }, text]) => [kind, name, text.replace(key, 'KEY')]);
}

for (const each of cases('stream_content', 'calls')) {
  it(each.name, () => {
    assert.deepEqual(partsAfter(CHOSEN, each), each.parts);
    assert.deepEqual(
      partsAfter(true, each),
      each.parts.filter(([kind]) => kind === 'model'),
    );
    assert.deepEqual(partsAfter({ text: false }, each), []);
    assert.deepEqual(
      partsAfter(CHOSEN, each, false).map((part) => part.slice(0, 2)),
      each.parts.filter(([kind]) => kind.startsWith('tool')).map((part) => part.slice(0, 2)),
    );
    assert.deepEqual(
      partsAfter(EVERYTHING, each, false).map((part) => part.slice(0, 2)),
      partsAfter(EVERYTHING, each).flatMap((part) => (part[0].startsWith('tool') ? [part.slice(0, 2)] : [])),
    );
  });
}

it('shortens large arguments and results, and marks them', () => {
  const long = '🌊'.repeat(100_000);
  const events = [
    { choices: [{ message: { tool_calls: [{ id: 'c1', function: { name: 'refund', arguments: long } }] } }] },
  ];
  const next = { messages: [{ role: 'tool', tool_call_id: 'c1', content: long }] };
  const kept = '🌊'.repeat(8000);
  assert.deepEqual(
    partsAfter(CHOSEN, { api: 'chat', events, next }).map(([, , text]) => JSON.parse(text)),
    [
      { id: 'c1', arguments: kept, shortened: true },
      { id: 'c1', result: kept, shortened: true },
    ],
  );
});

for (const { name, call, output, arguments: given, result } of cases('stream_content', 'built_in_tools')) {
  it(`shows ${name}`, () => {
    const next = { input: [call, output] };
    assert.deepEqual(
      partsAfter(EVERYTHING, { api: 'responses', events: [{ output: [call] }], next }).map(([, , text]) =>
        JSON.parse(text),
      ),
      [{ id: 'c', arguments: given }, result],
    );
  });
}

it('keeps the fields and the first rows of shortened JSON', () => {
  const given = (length) => `{"content":"${'x'.repeat(length)}","path":"report.md","id":9223372036854775807}`;
  const rows = Array.from({ length: 5000 }, (_, id) => ({ id, city: 'Oslo' }));
  const call = { id: 'c1', function: { name: 'refund', arguments: given(9000) } };
  const events = [{ choices: [{ message: { tool_calls: [call] } }] }];
  const next = { messages: [{ role: 'tool', tool_call_id: 'c1', content: JSON.stringify(rows) }] };
  assert.deepEqual(
    partsAfter(CHOSEN, { api: 'chat', events, next }).map(([, , text]) => JSON.parse(text)),
    [
      { id: 'c1', arguments: given(7942), shortened: true },
      { id: 'c1', result: JSON.stringify(rows.slice(0, 324)), shortened: true },
    ],
  );
});

for (const { name, chosen, offered, refused } of cases('stream_content', 'spellings')) {
  it(`${refused ? 'refuses' : 'accepts'} the names of tools with ${name}`, () => {
    assert.equal(findMisspelling(parseChoice({ tools: chosen }), offered) !== undefined, refused);
  });
}

it('refuses an invalid choice', () => {
  for (const stream of [{ tool: true }, { tools: 'refund' }, { tools: [1] }, { text: 0 }, ['text'], 'all']) {
    assert.throws(() => parseChoice(stream), ConfigError);
  }
  assert.throws(() => step(() => {}, { name: 'screen', stream: 'no' }), ConfigError);
});

const calls = (...names) => names.map((name) => ({ id: name, function: { name, arguments: '{}' } }));

/** Returns a function that gets a message from the provider. `after` has the results of tools, by name. */
function replier(s, options = { rpm: 100_000 }) {
  const respond = ({ body }) => {
    const { reply, stream } = JSON.parse(body);
    const chunk = { ...REPLY, choices: [{ delta: reply, finish_reason: 'stop' }] };
    if (stream && !reply.status) return streamOf(event(chunk), event('[DONE]'));
    return Response.json({ ...REPLY, choices: [{ message: reply, finish_reason: 'stop' }] }, { status: reply.status });
  };
  const post = connect(s, respond, options);
  return async (reply, after = {}, request = STREAMED) => {
    const results = Object.entries(after).map(([name, content]) => ({ role: 'tool', tool_call_id: name, content }));
    const messages = [{ role: 'assistant', tool_calls: calls(...Object.keys(after)) }, ...results];
    await (await post({ ...request, messages, reply })).text();
  };
}

/** Returns what every kind of reader can get. */
async function allBytes(job) {
  const request = { threadId: 't', runId: 'r', messages: [] };
  const formats = [{ ...EVERYTHING, ends: true }, { format: 'ai-sdk' }, { format: 'ag-ui', request }];
  return (await Promise.all(formats.map((each) => new Response(sse(job, { status: true, ...each })).text()))).join();
}

test('shows tools once through wakes, and only to readers that ask', async (s) => {
  const reply = replier(s);
  const plain = await runAgent(
    s,
    async () => {
      await reply({ reasoning: 'Hm', content: 'Wait.', tool_calls: calls('refund', 'PRIVATE') });
      if (s.firstTime('called')) throw new RetryLater(0);
      await step(() => reply({ content: 'Done.' }, { refund: 'done', PRIVATE: 'PRIVATE' }), { name: 'write' })();
      if (s.firstTime('answered')) throw new RetryLater(0);
    },
    { stream: CHOSEN },
  );
  const pieces = await readAll(s.job, { ...EVERYTHING, ends: true, wait: false });
  assert.deepEqual(
    pieces.filter(({ text }) => text).map((each) => [each.kind, each.step, each.data ?? each.text]),
    [
      ['reasoning', undefined, 'Hm'],
      ['model', undefined, 'Wait.'],
      ['tool', undefined, { id: 'refund', arguments: '{}' }],
      ['tool-result', undefined, { id: 'refund', result: 'done' }],
      ['model', 'write', 'Done.'],
    ],
  );
  assert.deepEqual([pieces.filter(({ end }) => end).length, pieces.some(({ reset }) => reset)], [5, false]);
  assert.deepEqual(
    plain.map(({ kind, end }) => [kind, end]),
    [
      ['model', undefined],
      ['model', undefined],
    ],
  );
  assert.doesNotMatch(await allBytes(s.job), /PRIVATE/);
});

for (const [fromStep, thought] of [
  [1, 'thought 2'],
  [2, 'thought 1'],
]) {
  test(`keeps only what follows a retry from step ${fromStep}`, async (s) => {
    const reply = replier(s);
    let pass = 0;
    const refund = step(() => `result ${pass}`, { name: 'refund' });
    await (
      await startAgent(
        s,
        async () => {
          pass += 1;
          await reply({ reasoning: fromStep === 1 ? `thought ${pass}` : thought, tool_calls: calls('refund') });
          await reply({}, { refund: await refund() });
          if (pass === 1) throw new NonRetryableError('a wrong refund');
        },
        { stream: CHOSEN },
      )
    ).ended;
    await s.job.retry({ fromStep });
    await s.job.result({ timeout: HANG_SECONDS });
    const tool = ['{"id":"refund","arguments":"{}"}', '{"id":"refund","result":"result 2"}'];
    assert.deepEqual(pageOf(await readAll(s.job, EVERYTHING)), [thought, ...tool]);
  });
}

test('fails a job with a misspelled tool before the model is called', async (s) => {
  const post = connect(s, () => assert.fail('the call was sent'), { rpm: 100_000 });
  const request = { ...STREAMED, tools: [{ type: 'function', function: { name: 'refund' } }] };
  await startAgent(s, () => post(request), { stream: { tools: ['refnud'] } });
  await assert.rejects(s.job.result({ timeout: HANG_SECONDS }), /has 'refnud', but .* is named 'refund'/);
});

test('shows only the questions of a step without a stream, at any depth', async (s) => {
  const reply = replier(s);
  const check = async (content) => (await reply({ content }), content === 'PRIVATE asked' ? ask('Go on?') : null);
  const checkers = s.rs.agent('checkers', check, { stream: true });
  const inner = step(() => reply({ reasoning: 'PRIVATE', content: 'PRIVATE', tool_calls: calls('PRIVATE') }), {
    name: 'inner',
  });
  const screen = async (write) => {
    write('PRIVATE');
    part('verdict', (own) => own('PRIVATE'));
    await inner();
    await checkers.gather(['PRIVATE gathered']);
    await checkers('PRIVATE asked');
  };
  const reader = await startAgent(
    s,
    async () => {
      await part('status', (write) => step(() => screen(write), { name: 'screen', stream: false })());
      await checkers('Shown.');
    },
    { stream: EVERYTHING },
  );
  const question = await eventually(() => reader.pieces.find(({ data }) => data === 'Go on?'));
  await (await s.rs.question(question.part)).answer(true);
  assert.deepEqual(pageOf(await reader.ended), ['Shown.']);
  assert.doesNotMatch(await allBytes(s.job), /PRIVATE/);
});

test('leaves out a guardrail that asks for no stream', async (s) => {
  const reply = replier(s);
  const verdict = { reasoning: 'PRIVATE', content: 'PRIVATE 4111', tool_calls: calls('PRIVATE') };
  const handler = async () => {
    await step(() => reply(verdict, {}, REQUEST), { name: 'is_safe' })();
    await reply({ content: 'How can I help?' });
    return 'How can I help?';
  };
  assert.deepEqual(pageOf(await runAgent(s, handler, { stream: CHOSEN })), ['How can I help?']);
  assert.doesNotMatch(await allBytes(s.job), /PRIVATE/);
});

test('shows a response without a stream when it becomes the result after a wake', async (s) => {
  const reply = replier(s);
  const answer = 'A long answer. '.repeat(1000);
  const draft = step(async () => (await reply({ content: answer }, {}, REQUEST), answer.trim()), { name: 'draft' });
  const pieces = await runAgent(s, async () => {
    const text = await draft();
    await reply({ content: 'PRIVATE' }, {}, REQUEST);
    if (s.firstTime('drafted')) throw new RetryLater(0);
    return text;
  });
  assert.deepEqual(
    pieces.map((each) => [each.kind, each.step, each.text]),
    [['model', 'draft', answer.trim()]],
  );
});

for (const [what, stream, stepStreams] of [
  ['an agent without text', { text: false }, true],
  ['a step without a stream', true, false],
]) {
  test(`leaves out the response of ${what}, although it becomes the result`, async (s) => {
    const reply = replier(s);
    const write = async () => (await reply({ content: 'PRIVATE' }, {}, REQUEST), 'PRIVATE');
    assert.deepEqual(await runAgent(s, step(write, { name: 'draft', stream: stepStreams }), { stream }), []);
  });
}

test('says that a handler waits for the meter, and reads what is stored without waiting', async (s) => {
  const reply = replier(s, { rpm: 1, timeout: '1h' });
  await startAgent(s, async () => (await reply({ content: 'One' }), await reply({ content: 'Two' })));
  const { pieces, ended } = follow(s.job, { status: true });
  await eventually(() => pieces.some(({ data }) => data?.state === 'limited'));
  assert.match((await s.job.status()).limitedBy, /rpm/);
  assert.deepEqual(pageOf(await readAll(s.job, { wait: false })), ['One']);
  await s.job.cancel();
  assert.equal((await ended).at(-1).data.state, 'cancelled');
});

for (const cause of ['provider', 'error', 'diverged']) {
  test(`ends with the cause '${cause}' of a sub-agent's failure`, async (s) => {
    const reply = replier(s);
    const member = s.rs.agent('members', async () => {
      await reply({ status: 500 });
      if (cause !== 'provider') await reply({ content: 'Another model answers.' });
      throw new (cause === 'diverged' ? DivergedError : NonRetryableError)('PRIVATE');
    });
    await (
      await startAgent(s, () => member.gather([1]))
    ).ended;
    const body = await allBytes(s.job);
    assert.ok(body.includes(`data: {"state":"failed","cause":"${cause}"}`));
    assert.doesNotMatch(body, /PRIVATE/);
  });
}

test('lets a route leave out what a chat format sends by default', async (s) => {
  const reply = replier(s);
  await runAgent(s, () => reply({ reasoning: 'Hm', tool_calls: calls('refund') }), { stream: CHOSEN });
  const request = { threadId: 't', runId: 'r', messages: [] };
  for (const format of [{ format: 'ai-sdk' }, { format: 'ag-ui', request }]) {
    for (const omitted of ['reasoning', 'tools']) {
      const body = await new Response(sse(s.job, { ...format, [omitted]: false })).text();
      assert.deepEqual(
        [body.includes('"Hm"'), body.includes('"refund"')],
        [omitted !== 'reasoning', omitted !== 'tools'],
      );
    }
  }
});
