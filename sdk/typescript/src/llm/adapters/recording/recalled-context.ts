/** Finds the size of a response that a resumed job continues, if only its history has that response. */

import type { Routine } from '../../../durable/state/routines.js';
import { type Json, textAt } from '../../formats/fields.js';
import { readerFor } from '../../readers.js';
import { contextTokens, rememberContext } from '../../stored-context.js';
import { type Api, totalCounts } from '../../usage.js';

/** Reads the recorded response that a request names. A replay does not, because it continues few of them. */
export function recallContext(routine: Routine, api: Api, body: Json): void {
  const reference =
    textAt(body, 'previous_response_id') ||
    textAt(body, 'previous_interaction_id') ||
    textAt(body, 'thread', 'previous_message_id');
  if (!reference || contextTokens(reference) !== undefined) return;
  for (const record of routine.execution.store.history.recordsIn(routine.number)) {
    const content = textAt(record.body, 'content');
    if (record.kind !== 'model' || !content.includes(reference)) continue;
    const reader = readerFor(api, '', !content.trimStart().startsWith('{'), false);
    reader.feed(Buffer.from(content, 'latin1'));
    reader.finish();
    const { outcome } = reader;
    if (outcome.kind === 'billed' && outcome.usage.reference === reference) {
      return rememberContext(reference, totalCounts(outcome.usage));
    }
  }
}
