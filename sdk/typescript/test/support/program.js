// Runs programs that use the SDK in child processes.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { fileURLToPath } from 'node:url';
import { eventually } from './server.js';
import { timingsFlag } from './timings.js';

const PACKAGE = fileURLToPath(new URL('../..', import.meta.url));

/** Starts an ES module from its source text. It is killed when the test `t` ends. */
export function startProgram(t, source, env, flags = []) {
  const args = [...flags, timingsFlag(), '--input-type=module', '--eval', source];
  const child = spawn(process.execPath, args, { cwd: PACKAGE, env });
  const program = {
    stdout: '',
    stderr: '',
    kill: (signal) => child.kill(signal),
    /** Resolves with the exit code, or the name of the signal that ended the process. */
    exited: once(child, 'close').then(([code, signal]) => code ?? signal),
    printed: (text) => eventually(() => program.stdout.includes(text)),
  };
  child.stdout.on('data', (chunk) => (program.stdout += chunk));
  child.stderr.on('data', (chunk) => (program.stderr += chunk));
  t.after(() => child.kill('SIGKILL'));
  return program;
}
