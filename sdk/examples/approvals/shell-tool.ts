// A tool that runs a shell command only if a person approves it, and at most once. See ops/docs/messages.md.
// A worker that imports this module serves the queue `coders`.

import { exec } from 'node:child_process';
import runstate from 'runstate-cluster-sdk';

async function runCommand({ command }: { command: string }): Promise<string> {
  const answer = await runstate.ask(`Run \`${command}\`?`, { timeout: '3d' });
  if (answer !== true) return 'The user has not approved this command.';
  const token = crypto.randomUUID();
  const firstToken = await runstate.step(() => token, { name: 'start' })(); // a replay gets that of the first try
  if (firstToken !== token) return 'This command was interrupted. Check whether it has had its effect.';
  return new Promise((resolve) => exec(command, (_, stdout, stderr) => resolve(stdout + stderr)));
}

export const shell = runstate.step(runCommand, { name: 'shell' });

// The handler stands for a model that calls the tool.
export const code = runstate.agent<string, Promise<string>>('coders', () => shell({ command: 'echo hello' }));
