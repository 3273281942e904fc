// Durable jobs that one worker parks and another resumes: `program.mjs park|resume|replay`.
//
// Later SDKs run a stored copy of this folder, so it uses only the public API. It follows the Python program.

import { json } from 'node:stream/consumers';
import { context, step, TaskFailedError } from 'runstate-cluster-sdk';
import agents from './agents.mjs';
import branches from './branches.mjs';
import builds from './builds.mjs';
import childRuns from './child-runs.mjs';
import children from './children.mjs';
import { exportJobs, replay } from './exports.mjs';
import facts from './facts.mjs';
import hooks, { defineHooks } from './hooks.mjs';
import identity from './identity.mjs';
import largeValues from './large-values.mjs';
import models, { ask } from './models.mjs';
import questions from './questions.mjs';
import races from './races.mjs';
import { act, client, IMPATIENT, PATIENT, PHASE, queue, REPORT, storeless } from './scenario.mjs';
import sends from './sends.mjs';
import steps, { Blocked } from './steps.mjs';
import streams from './streams.mjs';
import subagents from './subagents.mjs';
import values from './values.mjs';
import waits from './waits.mjs';

const MODULES = [models, steps, waits, children, subagents, identity, agents, questions, streams, largeValues];
MODULES.push(races, branches, childRuns, hooks, builds, facts, values, sends);
const SCENARIOS = Object.assign({}, ...MODULES);

const inProgress = step(
  async (name) => {
    REPORT.keys[name] = context().key;
    REPORT.saw[`${name}, in the step`] = [await act(`${name}: reserve`), await ask(`${name}: confirm`)];
    return [await SCENARIOS[name].pause(), await act(`${name}: notify`)];
  },
  { name: 'inProgress' },
);

async function handle(name) {
  const scenario = SCENARIOS[name];
  const seen = await scenario.before();
  if (seen !== null) REPORT.saw[name] = seen;
  if (!scenario.inStep) return scenario.pause();
  return [await inProgress(name), await ask(`${name}: sum up`)];
}

const QUEUES = {
  jobs: queue('jobs', handle, { durable: true, nonRetryable: [Blocked] }),
  leads: queue('leads', handle, { durable: true, pauseAfter: '100ms' }),
  versioned: queue('versioned', handle, { durable: true, version: PHASE === 'park' ? 2 : 3, keepHistory: '7d' }),
  agents: queue('agents', handle, { verb: 'agent', pauseAfter: '100ms' }),
  // Under the second worker, only their histories say that these jobs follow the rules of an agent.
  'former agents': queue('former-agents', handle, PHASE === 'park' ? { verb: 'agent' } : { durable: true }),
  streams: queue('streams', handle, { verb: 'agent', pauseAfter: '100ms', stream: true }),
  'detailed streams': queue('detailed-streams', handle, { verb: 'agent', stream: { reasoning: true, tools: true } }),
  impatient: queue('impatient', handle, { verb: 'agent', ...IMPATIENT }),
  patient: queue('patient', handle, { verb: 'agent', ...PATIENT }),
  storeless: queue('storeless', handle, { owner: storeless, durable: true }),
  kept: queue('kept', handle, { verb: 'agent', keepHistory: '7d' }),
  notified: queue('notified', handle, { verb: 'agent' }),
  undone: queue('undone', handle, { verb: 'agent' }),
};
await defineHooks(QUEUES.notified, QUEUES.undone);

const findJob = (name) => QUEUES[SCENARIOS[name].queue].job(REPORT.jobs[name]);

async function park() {
  for (const [name, scenario] of Object.entries(SCENARIOS)) {
    REPORT.jobs[name] = (await QUEUES[scenario.queue].send(name)).id;
    for (const [topic, data] of scenario.messages) await findJob(name).send(topic, data);
  }
  client.serve();
  storeless.serve();
  for (const [name, scenario] of Object.entries(SCENARIOS)) {
    try {
      await scenario.park(findJob(name));
    } catch (cause) {
      throw new Error(`'${name}' was not parked: ${JSON.stringify(await findJob(name).status())}`, { cause });
    }
  }
  await exportJobs();
}

async function resume() {
  REPORT.jobs = await json(process.stdin);
  for (const [name, scenario] of Object.entries(SCENARIOS)) {
    for (const [topic, data] of scenario.answers) await findJob(name).send(topic, data);
  }
  client.serve();
  storeless.serve();
  for (const [name, scenario] of Object.entries(SCENARIOS)) {
    try {
      REPORT.results[name] = await scenario.finish(findJob(name));
    } catch (error) {
      if (!(error instanceof TaskFailedError)) throw error;
      REPORT.results[name] = `failed: ${error.message}`;
    }
  }
}

async function replayFiles() {
  for (const file of await json(process.stdin)) REPORT.results[file] = await replay(file);
}

await { park, resume, replay: replayFiles }[PHASE]();
const report = JSON.stringify(REPORT, (_, value) => (typeof value === 'bigint' ? `${value}n` : value));
process.stdout.write(report, () => process.exit(0)); // like a crash, this returns no job
