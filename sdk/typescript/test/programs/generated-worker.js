// A worker process that interprets generated programs. tests/generator/trial.py passes its settings as JSON.

import { writeFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { Space } from '../../dist/core/session/space.js';
import { Interpreter } from './generated-interpreter.js';

const TIMEOUT_DELAY_MS = 300;

// See `delay_timeouts` in tests/generator/interpreter/worker.py.
const { call: callSpace } = Space.prototype;
Space.prototype.call = function (route, options) {
  const isTimeout = ({ kind, name, receives }) => kind === 'outcome' && name?.startsWith('qst_') && !receives;
  const timeout = options?.body?.records?.find(isTimeout);
  if (!timeout) return callSpace.call(this, route, options);
  writeFileSync(timeout.name, '');
  return sleep(TIMEOUT_DELAY_MS).then(() => callSpace.call(this, route, options));
};

await new Interpreter(JSON.parse(process.argv[2])).serve();
process.exit(0);
