// The progress of a batch, as the process that sends its rows has last reported it.
import { ago } from '../../lib/clock.js';
import { h } from '../../lib/html.js';
import { eventLog } from '../../lib/scan.js';
import { bar, mut, section } from '../common/widgets.js';

/** The latest report, or nothing if the run is no batch or its events are no longer retained. */
export async function loadBatch({ id, batch }) {
  if (!batch) return undefined;
  return (await eventLog({ scopeId: id, aggregate: `scope:${id}`, types: 'batch_progress' }, 1)).events.at(-1);
}

export function batchProgress(report) {
  if (!report) return null;
  const { done, total, summary, waits, running } = report.payload.data;
  const share = total > 0 && bar(`${done} of ${total} rows`, [Math.min((done / total) * 100, 100), 'acc']);
  const reasons = running && Array.isArray(waits) && waits.map((wait) => h`<p class="note">${wait}</p>`);
  const when = mut(h`${running ? 'reported' : 'its loop ended'} ${ago(report.createdAt)} ago`);
  return section('Batch', h`${share}<p>${summary}</p>${reasons}`, when, 'batch');
}
