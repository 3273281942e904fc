// An agent whose sandbox outlasts a wait, and is deleted however the job ends. `node worker.ts` serves it.

import runstate from 'runstate-cluster-sdk';
import * as sandboxes from './sandboxes.ts';

const create = runstate.step(sandboxes.create, { name: 'create' });
const run = runstate.step(sandboxes.run, { name: 'run' });
const remove = runstate.step(sandboxes.remove, { name: 'remove' });

export const build = runstate.agent('builders', async (command: string) => {
  const name = runstate.context()!.jobId!;
  await create(name);
  const output = (await runstate.ask(`Run ${command}?`)) === true ? await run(name, command) : 'declined';
  await remove(name);
  return output;
});

build.onFailure((failure) => remove(failure.jobId), { undo: true });
