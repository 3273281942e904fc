/** Sends or replays a request for embeddings inside a step of a durable job. */

import { refuseInCheck } from '../../../core/runtime/call-state.js';
import { traceModelCall } from '../../../core/work/tracing.js';
import { HANDLER } from '../../../durable/history/rules.js';
import { keepingBusy, outsideHistory, type Routine } from '../../../durable/state/routines.js';
import type { Api } from '../../usage.js';
import { withBody } from '../bodies.js';
import { type Identity, recordedHeaders, withAge } from './recorded-form.js';

/** Returns whether a call is for embeddings in a step, unless the history has it as a model call, as those of SDK 0.2.0 do. */
export function isStepEmbedding({ number, replay }: Routine, api: Api, { request }: Identity): boolean {
  return number !== HANDLER && api.endsWith('embeddings') && !replay.wouldMatch(request);
}

/** Returns the recorded response, or else sends the request. */
export async function embedInStep(
  { embeddings, replay, execution: { job } }: Routine,
  { request }: Identity,
  secrets: readonly string[],
  isSigned: boolean,
  send: () => Promise<Response>,
): Promise<Response> {
  const kept = embeddings.take(request);
  traceModelCall({ isReplayed: kept !== undefined });
  if (kept) {
    const head = { status: kept.status, headers: withAge(kept.headers, isSigned) };
    return new Response(Buffer.from(kept.content, 'latin1'), head);
  }
  refuseInCheck('requests embeddings that have no record');
  if (replay.awaited) {
    job.space.session.warnOnce(
      `job ${job.taskId} pays again for embeddings, because their step is unfinished and the history does not have ` +
        'them. Give them a step of their own.',
      `repeated embeddings ${job.delivery.mailboxId}`,
    );
  }
  const sendAndKeep = async (): Promise<Response> => {
    const response = await outsideHistory(send); // it may lead to another meter
    if (!response.ok || response.body === null) return response;
    const content = Buffer.from(await response.arrayBuffer());
    const headers = recordedHeaders(response.headers, secrets);
    embeddings.keep({ request, status: response.status, headers, content: content.toString('latin1') });
    return withBody(response, content);
  };
  return keepingBusy('a request for embeddings', sendAndKeep());
}
