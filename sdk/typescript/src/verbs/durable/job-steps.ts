/** Lists the history of a durable job, without its content. */

import { readPages } from '../../operations/durable/store.js';
import type { Space } from '../../session/space.js';

/** A model call, a step or a wait of a durable job. */
export interface JobStep {
  /** Its number in the history, for `Job.retry`. Numbers have gaps. */
  number: number;
  kind: 'model' | 'step' | 'wait';
  /** The model, the step's name or the topic. */
  name: string;
  /** `started` means that it is running or waiting, or that it will run again. */
  state: 'started' | 'succeeded' | 'failed' | 'timed_out';
  /** The number of the step that called it. */
  parent: number | null;
  /** When a step or a wait started, or when a model call ended. */
  at: Date;
  /** How long it took, if it has ended. */
  seconds: number | null;
  /** The input tokens of a model call that reported them. */
  inputTokens: number | null;
  outputTokens: number | null;
  /** What a model call was charged in dollars, such as `'0.0004'`, if its meter has a budget. */
  cost: string | null;
}

/** Returns the records that have not been discarded. */
export async function readSteps(space: Space, taskId: string, signal: AbortSignal | undefined): Promise<JobStep[]> {
  const rows = (await readPages(space, taskId, {}, signal)).flatMap(({ records }) => records);
  return rows
    .filter(({ discarded }) => !discarded)
    .map((row) => ({
      number: row.number,
      kind: row.kind as JobStep['kind'],
      name: row.name ?? '',
      state: row.state!,
      parent: row.parent ?? null,
      at: new Date(row.at),
      seconds: row.durationMs === undefined ? null : row.durationMs / 1000,
      inputTokens: row.inputTokens ?? null,
      outputTokens: row.outputTokens ?? null,
      cost: row.cost ?? null,
    }));
}
