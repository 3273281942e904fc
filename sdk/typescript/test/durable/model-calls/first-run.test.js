// The first run reports what a replay would get wrong.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { Meter, receive, step } from 'runstate-cluster-sdk';
import { hashArguments } from '../../../dist/core/identity/keys.js';
import { identify } from '../../../dist/llm/adapters/recording/recorded-form.js';
import { Replay } from '../../../dist/durable/history/rules.js';
import { cases } from '../../support/fixtures.js';
import { HANG_SECONDS } from '../../support/server.js';
import { test } from '../scene.js';

const USAGE = { prompt_tokens: 5, completion_tokens: 5 };

/** Returns a function that sends a request through a meter, to a provider that `respond` plays. */
function metered(scene, respond) {
  const meter = new Meter('other', {
    runstate: scene.rs,
    fetch: (_, { body }) => Response.json(respond(JSON.parse(body ?? '{}'))),
  });
  return async (path, body, method = 'POST') =>
    (await meter.fetch(`http://provider.test/v1${path}`, { method, body: body && JSON.stringify(body) })).json();
}

const replying =
  (message) =>
  ({ tools }) => ({ choices: [{ message: tools ? message : { content: 'Done.' } }], usage: USAGE });

describe('the first run', { concurrency: true }, () => {
  step(() => {}, { name: 'declared_but_denied' });
  for (const {
    name,
    calls,
    offered = calls,
    between = [],
    then = [],
    repeatable,
    reported,
    arguments: given = '{}',
  } of cases('first-run', 'tools')) {
    test(`reports ${reported.length} tools once, given ${name}`, async (s) => {
      const reply = {
        role: 'assistant',
        tool_calls: calls.map((name) => ({ id: name, function: { name, arguments: given } })),
      };
      const [post, tools] = [
        metered(s, replying(reply)),
        offered.map((name) => ({ type: 'function', function: { name } })),
      ];
      const cached = () => 1;
      const actions = {
        step: (name) => step(() => {}, { name })(),
        once: (name) => s.rs.once(cached, { name })(),
        model: (name) => s.ask(name),
      };
      const program = async () => {
        for (const content of ['one', 'two']) {
          const messages = [{ role: 'user', content }];
          await post('/chat/completions', { messages, tools });
          for (const [kind, name] of between) await actions[kind](name);
          await post('/chat/completions', {
            messages: [...messages, reply, { role: 'tool', content: 'done' }, ...then],
          });
        }
      };
      assert.equal(await s.run(program, { repeatableTools: repeatable }), null);
      assert.deepEqual(
        s.server.warnings.map((text) => /: ([^:]*) is not a step/.exec(text)?.[1]),
        reported,
      );
    });
  }

  it('knows the results that a request returns', () => {
    for (const { name, api, body, returns } of cases('first-run', 'requests')) {
      assert.equal(identify(api, '/', body).returns(['create_issue']), returns, name);
    }
  });

  test('reports a tool beside a wait when its result is sent', async (s) => {
    const reply = { role: 'assistant', tool_calls: [{ id: '1', function: { name: 'create_issue', arguments: '{}' } }] };
    const [post, messages] = [metered(s, replying(reply)), [{ role: 'user', content: 'ticket' }]];
    const program = async () => {
      await post('/chat/completions', { messages, tools: reply.tool_calls });
      await receive('ok');
      await post('/chat/completions', { messages: [...messages, reply] });
    };
    await s.restart(program, { approve: true });
    assert.match(
      s.server.warnings.join(),
      new RegExp(`job ${s.job.id}: tool 'create_issue' is not a step.*repeatableTools`),
    );
  });

  /** Runs an agent that calls its tool once for each effect. That is a function, or `undefined` if it was rejected. */
  async function useTool(s, ...effects) {
    const reply = { role: 'assistant', tool_calls: [{ id: '1', function: { name: 'send_email', arguments: '{}' } }] };
    const [post, messages] = [metered(s, replying(reply)), [{ role: 'user', content: 'ticket' }]];
    for (const effect of effects) {
      await post('/chat/completions', { messages, tools: reply.tool_calls });
      await effect?.('email');
      messages.push(reply, { role: 'tool', content: 'done' });
    }
    await post('/chat/completions', { messages });
  }
  const usePlainTool = (s) => useTool(s, (note) => s.effects.push(note));
  const wait = () => receive('ok');

  for (const [where, wrap] of Object.entries({ handler: (fn) => fn, step: (fn) => step(fn, { name: 'agent' }) })) {
    test(`fails a ${where} that would wait after a tool that is no step`, async (s) => {
      assert.match(await s.run(wrap(() => usePlainTool(s).then(wait))), /tool 'send_email' is not a step/);
      assert.deepEqual([(await s.job.status()).attempt, s.effects], [1, ['email']]);
    });
  }

  test('fails a checked job before such a tool runs again', async (s) => {
    await s.start(() => usePlainTool(s));
    s.serve({ checkReplay: true, shutdownTimeout: HANG_SECONDS });
    await assert.rejects(s.job.result({ timeout: HANG_SECONDS }), /tool 'send_email' is not a step/);
    assert.deepEqual([(await s.job.status()).attempt, s.effects], [1, ['email']]);
  });

  for (const [how, program] of Object.entries({
    'a tool in a finished step': (s) => step(() => usePlainTool(s), { name: 'agent' })().then(wait),
    'a rejected call': (s) => useTool(s, undefined, (note) => s.act(note)).then(wait),
    'a rejected call of a waiting tool': (s) => useTool(s, undefined, step(wait, { name: 'wait' })).then(() => true),
  })) {
    test(`lets a job wait after ${how}`, async (s) => {
      assert.equal(await s.restart(() => program(s), { approve: true }), true);
    });
  }

  test('needs an array of repeatable tools on a durable queue', ({ rs }) => {
    assert.throws(
      () => rs.queue('q', () => {}, { repeatableTools: ['search'] }),
      /repeatableTools: has no effect without/,
    );
    assert.throws(
      () => rs.queue('q', () => {}, { durable: true, repeatableTools: 'search' }),
      /must be an array of names/,
    );
  });

  class RunContext {
    constructor(context) {
      this.context = context;
    }

    isToolApproved() {}
  }
  class Client {
    requests = 0;
  }
  const FRAMEWORKS = {
    'the Agents SDK': (data) => [new RunContext(data), { toolCall: { callId: `${Math.random()}` } }],
    LangChain: (data) => [{ toolCall: { id: `${Math.random()}` }, writer() {}, context: data }],
    LangGraph: (data) => [{ writer() {}, configurable: data }],
    'AI SDK 6': (data) => [{ toolCallId: `${Math.random()}`, messages: [], experimental_context: data }],
    'AI SDK 7': (data) => [{ toolCallId: `${Math.random()}`, messages: [], context: data }],
    Mastra: (data) => [{ requestContext: new Map([['data', data]]), agent: { toolCallId: `${Math.random()}` } }],
    ADK: (data) => [{ invocationContext: new Client(), actions: { stateDelta: {} }, state: { value: data } }],
    Strands: (data) => [{ toolUse: { toolUseId: `${Math.random()}` }, agent: { appState: { getAll: () => data } } }],
  };
  const dataOf = (given) =>
    given.context ??
    given.configurable ??
    given.experimental_context ??
    given.requestContext?.get('data') ??
    given.state?.value ??
    given.agent.appState.getAll();
  for (const [framework, contextOf] of Object.entries(FRAMEWORKS)) {
    test(`leaves the context of ${framework} out of a step's identity, and restores a change of it`, async (s) => {
      const tool = (name, change) => step((_, given) => (s.effects.push(name), void change(dataOf(given))), { name });
      const tools = [
        tool('read', () => {}),
        tool('use_client', (data) => data.client.requests++),
        tool('hold_seat', (data) => data.booking.seats.push('12A')),
      ];
      const program = async () => {
        const data = { booking: { seats: [], share: NaN }, client: new Client() };
        for (const each of [...tools, tools[2]]) await each({ flight: 'LH1' }, ...contextOf(data));
        await receive('ok');
        return data.booking.seats;
      };
      assert.deepEqual(await s.restart(program, { approve: true }), ['12A', '12A']);
      assert.deepEqual(s.effects, ['read', 'use_client', 'hold_seat', 'hold_seat', '|']);
      assert.deepEqual(s.server.warnings, []);
    });
  }

  test("restores the program's values in Mastra's context, but not those of a sub-agent", async (s) => {
    const delegate = step((_, { requestContext }) => void requestContext.set('MastraMemory', {}).set('seat', '12A'), {
      name: 'delegate',
    });
    const program = async () => {
      const requestContext = new Map();
      await delegate('a', { requestContext });
      await receive('ok');
      return [...requestContext];
    };
    assert.deepEqual(await s.restart(program, { approve: true }), [['seat', '12A']]);
  });

  test("leaves the context of an MCP server out of a step's identity", async (s) => {
    const { signal } = new AbortController();
    const tool = step((note, extra) => extra && s.effects.push(note), { name: 'tool' });
    const program = async () => {
      await tool('a', { signal, requestId: Math.random(), sendNotification() {}, sendRequest() {} });
      await tool('b', { mcpReq: { id: Math.random(), signal } });
      return receive('ok');
    };
    assert.deepEqual([await s.restart(program, { approve: true }), s.effects], [true, ['a', 'b', '|']]);
  });

  test('leaves out an unknown second argument that the function cannot read', async (s) => {
    const note = (text) => s.effects.push(text);
    const tools = [
      ({ text }) => note(text),
      async (input) => note(input.text),
      () => note('none'),
      function notify({ text: renamed }) {
        return note(renamed);
      },
    ];
    const program = async () => {
      for (const each of tools) await step(each, { name: 'notify' })({ text: 'a' }, new Client(), Math.random());
      return receive('ok');
    };
    assert.equal(await s.restart(program, { approve: true }), true);
    assert.deepEqual(s.effects, ['a', 'a', 'none', 'a', '|']);
  });

  const READERS = {
    'a parameter': (_, client) => client.requests++,
    'a parameter with a default': (_, client = new Client()) => client.requests++,
    'a rest parameter': (_, ...others) => others[0].requests++,
    'a bound function': ((_, client) => client.requests++).bind(null),
    arguments: function () {
      return arguments[1].requests++;
    },
  };
  for (const [way, tool] of Object.entries(READERS)) {
    test(`refuses an unknown second argument that is read through ${way}, and says what a key loses`, async (s) => {
      const result = await s.run(() => step(tool, { name: 'tool' })('a', new Client()));
      assert.match(result, /set the key option\. A replay skips the step, and with it any change to an argument/);
    });
  }

  test("leaves LangChain's config out of a step's identity although it is plain data", async (s) => {
    const program = async () => (
      await s.act('a', { configurable: { id: s.today }, recursionLimit: 25 }),
      receive('ok')
    );
    assert.deepEqual([await s.restart(program, { approve: true }), s.effects], [true, ['a', '|']]);
  });

  test("keeps other plain data in a step's identity", async (s) => {
    const program = async () => (await s.act('a', { configurable: true, date: s.today }), receive('ok'));
    assert.match(await s.restart(program, { approve: true, replayTimeout: 0.5 }), /differs in: argument 2/);
  });

  test("replays a step whose identity has LangChain's config, as SDK 0.2.0 recorded it", async (s) => {
    const args = ['a', { configurable: { id: 'chat' }, recursionLimit: 25 }];
    const asBefore = step(() => 'recorded', { name: 'act', key: () => hashArguments(args) });
    const program = async () => [await (s.again ? s.act : asBefore)(...args), await receive('ok')];
    assert.deepEqual(await s.restart(program, { approve: true }), ['recorded', true]);
  });

  for (const {
    request: [method, path],
    reported,
  } of cases('first-run', 'unrecorded')) {
    test(`${reported ? 'reports' : 'allows'} ${method} ${path} outside a step`, async (s) => {
      const post = metered(s, () => ({}));
      const send = async () => void (await post(path, method === 'POST' ? {} : undefined, method));
      const program = async () => {
        await step(send, { name: 'send' })();
        assert.equal(s.warned('does not record'), 0);
        await send();
        await send();
      };
      assert.equal(await s.run(program), null);
      assert.deepEqual(
        s.server.warnings.flatMap((text) => /does not record ([^,]*)/.exec(text)?.[1] ?? []),
        reported ? [reported] : [],
      );
    });
  }
});

describe('embeddings', () => {
  function embedder(scene, bytes = 0) {
    const post = metered(scene, ({ input }) => ({
      data: [{ embedding: [scene.effects.push(input)] }],
      usage: { prompt_tokens: 1 },
      padding: 'x'.repeat(bytes),
    }));
    return async (input) => (await post('/embeddings', { model: 'small', input })).data[0].embedding;
  }

  test('are recorded only outside steps', async (s) => {
    const embed = embedder(s);
    const program = async () => [
      await step(embed, { name: 'index' })('passage'),
      await embed('question'),
      await receive('ok'),
    ];
    assert.deepEqual(await s.restart(program, { approve: true }), [[1], [2], true]);
    assert.deepEqual(
      (await s.job.steps()).map(({ kind, parent }) => parent ?? kind),
      ['step', 'model', 'wait'],
    );
    assert.deepEqual([s.effects, s.server.warnings], [['passage', 'question', '|'], []]);
  });

  test('are replayed in an unfinished step, and discarded after it', async (s) => {
    const embed = embedder(s);
    const answer = async () => [
      await embed('question'),
      await embed('question'),
      await s.ask('draft'),
      await receive('ok'),
    ];
    await s.start(async () => [...(await step(answer, { name: 'answer' })()), await receive('ok')]);
    const notes = [];
    for (let wait = 0; wait < 2; wait++) {
      await s.pause();
      assert.ok((await s.rs.checkReplay({ progress: false })).ok);
      const { records } = await s.server.http('GET', `/tasks/${s.job.id}/steps?bodies=true`);
      notes.push(records.filter(({ kind, body }) => kind === 'note' && body).length);
      await s.job.send('ok', true);
    }
    assert.deepEqual([await s.finish(), notes, s.server.warnings], [[[1], [2], 'draft-1', true, true], [1, 0], []]);
  });

  test('are reported if an unfinished step pays again for those beyond its limit', async (s) => {
    const embed = embedder(s, 2 << 20);
    await s.restart(
      step(async () => [await embed('question'), await receive('ok')], { name: 'answer' }),
      { approve: true },
    );
    assert.deepEqual([s.effects, s.warned('pays again for embeddings')], [['question', '|', 'question'], 1]);
  });

  test('are replayed in a step if SDK 0.2.0 has recorded them', async (s, t) => {
    const embed = embedder(s);
    await s.start(step(async () => [await embed('question'), await receive('ok')], { name: 'answer' }));
    const recordingAll = t.mock.method(Replay.prototype, 'wouldMatch', () => true);
    await s.pause();
    recordingAll.mock.restore();
    await s.job.send('ok', true);
    assert.deepEqual([await s.finish(), s.effects, s.server.warnings], [[[1], true], ['question'], []]);
  });
});
