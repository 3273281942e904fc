// Runs the TypeScript workers of tests/sdk_simulation, in lock step with tests/sdk_simulation/world/node_worker.py.
//
// The simulator owns the clock and the network. It writes one line of JSON, and waits for one in reply:
//
//   { start, worker, nowMs }    Starts a worker, and is otherwise like the next line.
//   { inputs, worker, nowMs }   Runs one pass of its event loop. The reply has its `outputs`, and the time `dueMs` at
//                               which it needs the next pass even without inputs.
//   { end: true }               Drops all workers. The reply has the `cpuSeconds` since the last such line.
//
// Starting Node and loading the SDK costs more than a run. One host therefore serves run after run until its input ends,
// and each worker evaluates its own copy of a bundle that is compiled once.

import { writeSync } from 'node:fs';
import { createInterface } from 'node:readline';
import { fileURLToPath } from 'node:url';
import { build, stop } from 'esbuild';
import { Process } from './process.js';

const STDOUT = 1;

async function bundle() {
  const { outputFiles } = await build({
    entryPoints: [fileURLToPath(new URL('main.js', import.meta.url))],
    bundle: true,
    platform: 'node',
    format: 'cjs',
    external: ['@langchain/core', '@opentelemetry/api', '@pydantic/genai-prices'],
    supported: { 'dynamic-import': false }, // a real import would end at a time that the simulator does not control
    logOverride: { 'empty-import-meta': 'silent' }, // the SDK uses `__filename` instead
    write: false,
  });
  await stop();
  return outputFiles[0].text;
}

const source = await bundle();
const workers = new Map();
let running; // the worker whose pass is in progress
let usage = process.cpuUsage();

function runPass({ worker, start, inputs = [], nowMs }) {
  if (start) {
    process.chdir(start.folder);
    workers.set(worker, new Process(source, start));
  }
  running = workers.get(worker);
  return running.runPass(nowMs, inputs);
}

function endRun() {
  workers.clear();
  running = undefined;
  const { user, system } = process.cpuUsage(usage);
  usage = process.cpuUsage();
  return { cpuSeconds: (user + system) / 1e6 };
}

// As in a real worker, a rejection that nobody handles also arrives here.
process.on('uncaughtException', (error) => {
  if (running === undefined) throw error;
  running.crash(error);
});

for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  const reply = command.end ? endRun() : await runPass(command);
  writeSync(STDOUT, `${JSON.stringify(reply)}\n`);
}
