/** The entry point of the renewal thread. The build bundles it into `THREAD_SOURCE`. */

import { parentPort, workerData } from 'node:worker_threads';
import { alignClock } from '../runtime/clock.js';
import type { RenewerData } from './messages.js';
import { Renewer } from './renewer.js';

new Renewer(workerData as RenewerData);
parentPort?.on('message', (reading: number) => {
  alignClock(reading);
  parentPort?.postMessage('aligned');
});
parentPort?.postMessage('ready');
