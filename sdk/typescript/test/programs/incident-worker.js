// The TypeScript versions of programs.py and workers.py in tests/incidents. One process runs the workers of all rows.

import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { appendFileSync, existsSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { json } from 'node:stream/consumers';
import { setTimeout as sleep } from 'node:timers/promises';
import OpenAI from 'openai';
import {
  ask as askPerson,
  context,
  jobStartedAt,
  jobVersion,
  Meter,
  receive,
  receiveAny,
  RetryLater,
  Runstate,
  step,
  TaskFailedError,
} from 'runstate-cluster-sdk';
import { isChecking } from '../../dist/core/runtime/call-state.js';
import { currentJob } from '../../dist/core/work/job-context.js';
import { renewLeases, timeOut } from './incident-clock.js';
import { report } from './output.js';

const APPROVERS = { legal: 0, finance: 300, audit: 100 }; // milliseconds
const PADDING = 'é'.repeat(50_000);

const byText = (job) => job[1];
const prompt = (app, question) => (app.version >= 2 && jobVersion() === 2 ? `${question} briefly` : question);

const PROGRAMS = {
  steps(app) {
    return async (question) => app.once('review', await app.onceLimited('draft', await app.once('plan', question)));
  },

  cache(app) {
    const fetch = app.rs.run('cache').once(app.ask, { name: 'fetch', ttl: '1d' });
    return async (question) => app.once('write', question, await fetch('fetch', 'tides'));
  },

  gather(app) {
    const read = app.queue('steps', (job) => app.ask(...job), { partition: byText, perPartition: 2 });
    return async (question) => {
      const plan = await app.once('plan', question);
      const topics = [...'abc'].map((topic) => [topic, plan]);
      return app.once('write', ...(await read.gather(topics, { name: 'notes', need: 3 })));
    };
  },

  nested(app) {
    const read = app.queue('pages', (job) => app.ask(...job), { partition: byText, perPartition: 1 });
    const sections = app.queue('steps', async (job) => {
      const outline = await app.onceLimited(...job);
      const pages = [1, 2].map((number) => [job[0] + number, outline]);
      return (await read.gather(pages, { name: `pages:${context().key}`, need: 2 })).join(' ');
    });
    return async (question) => {
      const jobs = [...'xy'].map((name) => [name, question]);
      return app.once('write', ...(await sections.gather(jobs, { name: 'sections', need: 2 })));
    };
  },

  call(app) {
    const lookUp = app.queue('steps', (plan) => app.onceLimited('lookup', plan));
    return async (question) => app.once('write', await lookUp(await app.once('plan', question)));
  },

  agent(app) {
    return async (question) => app.once('write', await app.onceAgent('research', question));
  },

  approval(app) {
    return async (question) => {
      const draft = await app.once('draft', question);
      if (!app.isApproved(question)) throw new RetryLater('3d');
      return app.once('publish', draft);
    };
  },

  durable(app) {
    const research = async (plan) => (await Promise.all([...'ab'].map((topic) => app.step(topic)(plan)))).join(' ');
    const read = app.queue('steps', (job) => app.ask(...job));
    return async (question) => {
      const notes = await app.step('research', research)(await app.ask('plan', question));
      const facts = await read(['lookup', (await receiveAny(['rejection', 'approval'])).data]);
      const jobs = [...'xy'].map((page) => [page, facts]);
      const pages = await read.gather(jobs, { need: 2 });
      return app.step('publish', (text) => text)(await app.stream('write', notes, ...pages));
    };
  },

  waiting(app) {
    async function askAndWait(approver, since) {
      await sleep(APPROVERS[approver]);
      if (approver === 'audit') {
        await askPerson(since, { notify: app.link });
      } else {
        await app.step(`email-${approver}`, app.email)(approver);
        await receive(approver);
      }
    }
    const consult = step(askAndWait, { name: 'consult' });
    const lookUp = app.queue('steps', (draft) => app.ask('lookup', draft));
    return async (question) => {
      const facts = await lookUp(await app.ask('draft', prompt(app, question)));
      await Promise.all(Object.keys(APPROVERS).map((approver) => consult(approver, jobStartedAt().getTime())));
      return app.step('publish')(facts);
    };
  },

  team(app) {
    const researchers = app.agent('steps', ([topic, plan]) => app.step(topic)(plan));
    return async (question) => {
      const plan = await app.ask('plan', question);
      return app.stream('write', ...(await researchers.gather([...'ab'].map((topic) => [topic, plan]))));
    };
  },

  asking(app) {
    const check = async (plan) => app.ask('check', await askPerson(plan, { notify: app.notify('mail') }));
    const checkers = app.agent('steps', check);
    const confirm = app.step('confirm', (text) => askPerson(text, { timeout: '30d', notify: app.notify('remind') }));
    return async (question) => {
      const [checked] = await checkers.gather([await app.ask('plan', question)]);
      return app.ask('write', await confirm(checked));
    };
  },

  large(app) {
    const capture = app.step('capture', async (question) => (await app.ask('capture', question)) + PADDING);
    return async (question) => {
      const job = app.rs.queue('requests').job(context().jobId);
      assert.equal(await job.offer('follow-up', 'kindly'), true);
      const texts = [await capture(question), await receive('document')];
      for (let text; (text = await receive('follow-up', { timeout: 0, close: true }));) texts.push(text);
      assert.equal(await job.offer('follow-up', 'too late'), false);
      return app.ask('write', ...texts.map((text) => text.replace(PADDING, '')));
    };
  },

  tool: (app) => (question) => app.tool('search', question),
  once_tool: (app) => app.rs.once((question) => app.tool('search', question), { name: 'search' }),
  step_tool: (app) => app.step('search', (question) => app.tool('search', question)),
};

// With this option, the meter leaves the request as it is, so the provider can compute its reservation.
const STREAM = { stream: true, stream_options: { include_usage: true } };

const attempt = new AsyncLocalStorage();

/** Starts a worker, and returns the functions that begin and finish its shutdown. */
function start({ server, provider, folder, program, options, bug, is_agent: isAgent, ...settings }) {
  const { request_options: given, shutdown_timeout: shutdownTimeout, check_replay: checkReplay } = settings;
  const { keep_history: keepHistory, pause_after: pauseAfter, ...requestOptions } = given;
  const { api_key: apiKey, space_id: spaceId, endpoints } = server;
  const rs = new Runstate({
    apiKey,
    spaceId,
    endpoints,
    proxy: 'none',
    run: 'service',
    payloadStore: `${folder}/store`,
    logger: { warn() {} },
  });
  const prices = { 'gpt-4o': { input: '2.50', output: '10' } };
  const budgets = { 'per-customer': {} };
  const meter = new Meter('openai', { budgets, prices, stoppedStreams: 'reservation', runstate: rs });
  const llm = new OpenAI({ baseURL: provider, apiKey: 'test', maxRetries: 0, fetch: meter.fetch });
  const unmetered = new OpenAI({ baseURL: provider, apiKey: 'test', maxRetries: 0 });

  const ask = (name, ...inputs) => converse(llm, name, inputs);
  const runAgent = (name, ...inputs) =>
    meter.endpoint(provider, (baseURL) =>
      converse(new OpenAI({ baseURL, apiKey: 'test', maxRetries: 0 }), name, inputs).catch((error) => {
        if (error.status < 500) return 'PARTIAL';
        throw error;
      }),
    );

  async function converse(client, name, inputs, fields) {
    const messages = [{ role: 'user', content: `${name}(${inputs.join(' ')})` }];
    const body = { model: 'gpt-4o', messages, max_tokens: 500, ...fields };
    for (;;) {
      const reply = await client.chat.completions.create(body, { headers: { 'x-attempt': attempt.getStore() } });
      let text = body.stream ? '' : reply.choices[0].message.content;
      if (body.stream) for await (const chunk of reply) text += chunk.choices[0]?.delta.content ?? '';
      if (name === bug && attempt.getStore().startsWith('acme')) throw new TypeError('a bug in this release');
      if (text !== 'CONTINUE') return text;
    }
  }

  function act(name) {
    appendFileSync(`${folder}/effects`, `${JSON.stringify([attempt.getStore(), name, context().key])}\n`);
  }

  const link = (question) => writeFileSync(`${folder}/link-${attempt.getStore().split(' ')[0]}-${question.id}`, '');
  const notify = (name) => async (question) => {
    act(name);
    await ask(name, question.id);
    link(question);
  };

  function acting(name, work = (text) => ask(name, text)) {
    const run = async (text) => {
      act(name);
      return work(text);
    };
    return step(run, { name });
  }

  const logged = (queue, handler, isDurable) => async (job) => {
    const { run, attempt: number, signal } = context();
    const name = `${run.tags.customer} ${queue} ${currentJob().taskId} ${number}`;
    const isCheck = isChecking();
    const log = (event, detail = '') =>
      isCheck || appendFileSync(`${folder}/journal`, `${JSON.stringify([name, event, detail])}\n`);
    const onSignal = () => {
      const { message } = signal.reason;
      if (!message.includes('resumes from the history')) log('signal', message);
      if (isDurable) log('exited', 'Interrupted'); // its next call never settles
    };
    let outcome;
    log('started');
    signal.addEventListener('abort', onSignal);
    try {
      const result = await attempt.run(name, () => handler(job));
      if (settings.emits) await rs.emit('finished');
      return result;
    } catch (error) {
      outcome = String(error);
      throw error;
    } finally {
      signal.removeEventListener('abort', onSignal);
      log('exited', outcome);
    }
  };

  const app = {
    rs,
    version: requestOptions.version ?? 1,
    ask,
    stream: (name, ...inputs) => converse(llm, name, inputs, STREAM),
    tool: (name, ...inputs) => converse(unmetered, name, inputs),
    step: acting,
    link,
    notify,
    once: rs.once(ask, { name: 'step' }),
    onceLimited: rs.once(ask, { name: 'limited', attempts: 4 }),
    onceAgent: rs.once(runAgent, { name: 'agent' }),
    queue: (name, handler, more) =>
      rs.queue(name, logged(name, handler, more?.durable), { concurrency: 8, ...options, ...more }),
    agent: (name, handler, more) => rs.agent(name, logged(name, handler, true), { ...options, ...more }),
    isApproved: (customer) => existsSync(`${folder}/approved-${customer}`),
    email: (to) => writeFileSync(`${folder}/link-${attempt.getStore().split(' ')[0]}-${to}`, context().jobId),
  };
  const request = PROGRAMS[program](app);
  if (isAgent) app.agent('requests', request, { keepHistory, pauseAfter, ...requestOptions });
  else app.queue('requests', request, { nonRetryable: [TaskFailedError], keepHistory, ...requestOptions });

  const stopping = new AbortController();
  const serving = rs.serve({ signal: stopping.signal, shutdownTimeout, checkReplay, handleSignals: false });
  return {
    signal: () => stopping.abort(),
    timeOut: () => timeOut(options.timeout),
    checkReplay: () => rs.checkReplay({ progress: false }),
    renewLeases,
    async stop() {
      stopping.abort();
      await serving;
      await rs.close();
    },
  };
}

const workers = new Map();
const control = createServer(async (request, response) => {
  const settings = await json(request);
  let result;
  if (request.url === '/start') workers.set(settings.folder, start(settings));
  else result = await workers.get(settings.folder)[request.url.slice(1)]();
  response.end(JSON.stringify(result ?? {}));
});
control.listen(0, '127.0.0.1', () => report('listening', { url: `http://127.0.0.1:${control.address().port}` }));
