// Reading what one model call, step or wait has recorded.
// Whoever held the task's lease chose its bodies, so they may have any form, and may expand a thousandfold.
import { at, exactNumbers, get, hasPermission } from './api.js';

const BYTES_MAX = 16 << 20; // of one record, after decompression

export const canReadContent = () => hasPermission('content');

const STORED = { omitted: 'it is in the payload store, which `runstate explain --content` can read' };

class TooLarge extends Error {}

const bytesOf = (text) => Uint8Array.from(text, (character) => character.charCodeAt());

/** Decode the body of the record that has this index, and of the parts that follow it. */
async function decode(records, index) {
  let text = records[index].body;
  while (records[++index]?.kind === 'part') text += records[index].body;
  const reader = new Blob([bytesOf(atob(text))]).stream().pipeThrough(new DecompressionStream('deflate')).getReader();
  const chunks = [];
  for (let size = 0, read; !(read = await reader.read()).done; chunks.push(read.value)) {
    if ((size += read.value.length) <= BYTES_MAX) continue;
    await reader.cancel();
    throw new TooLarge();
  }
  return JSON.parse(await new Blob(chunks).text());
}

const isReference = (value) => typeof value?.['$runstate.payload']?.sha256 === 'string';

/** Whether an exported job refers to the payload store. This looks where the SDKs' `job_file` does. */
export async function hasStoredValues({ input, job, subAgents, records }) {
  const tasks = [{ input }, job, ...subAgents];
  for (const [index, { kind }] of records.entries()) {
    if (kind !== 'outcome' && kind !== 'note') continue;
    const body = await decode(records, index).catch(() => null); // the SDKs also skip a body that they cannot read
    if (isReference(body?.stored)) return true;
    if (body?.task) tasks.push(body.task);
  }
  return tasks.some((task) => isReference(task.input) || isReference(task.outcome));
}

/** The error that either SDK has recorded. JavaScript can throw any value. */
function errorText(error) {
  if (typeof error === 'string') return error;
  if ('text' in error) return [error.classes[0][1], error.text].filter(Boolean).join(': ');
  const cause = error.cause === undefined ? '' : ` (caused by ${errorText(error.cause)})`;
  return [error.name, error.message].filter(Boolean).join(': ') + cause;
}

function ofResponse({ summary, content, error, status }, failed) {
  const statusText = `status ${status}${status < 300 ? ', but the reply has an error or ends early' : ''}`;
  const raw = content && (failed || !summary || summary.shortened);
  return {
    text: summary ? String(summary.text) : undefined,
    toolCalls: summary?.calls.map((call) => ({ name: String(call.name), arguments: String(call.arguments) })),
    response: raw ? new TextDecoder().decode(bytesOf(content)) : undefined,
    error: error !== undefined ? errorText(error) : failed ? statusText : undefined,
  };
}

async function contentOf(records, [message]) {
  const { kind, failed, isQuestion, question } = records[0];
  const outcome = records.findIndex((record) => record.kind === 'outcome');
  if (kind === 'model') return ofResponse(await decode(records, 0), failed);
  const received = message?.data?.['$runstate.message']?.sha256 ? STORED : { result: JSON.stringify(message?.data) };
  if (isQuestion) return { question, ...received };
  if (kind === 'wait') return message ? { topic: message.topic, ...received } : {};
  const start = await decode(records, 0);
  const { value, error, stored } = outcome < 0 ? {} : await decode(records, outcome);
  if (stored) return { arguments: start.arguments?.toString(), ...STORED };
  return { arguments: start.arguments?.toString(), result: value?.toString(), error: error && errorText(error) };
}

/** Return the fields of the SDKs' `StepContent`, with `result` as JSON text, or null if it has been deleted. */
export async function loadContent(taskId, number) {
  const [records, messages] = [[], []];
  for (let page = { more: true }; page.more; ) {
    const query = { number, bodies: true, afterRecord: page.nextRecord, afterMessage: page.nextMessage };
    page = await get(at`tasks/${taskId}/steps`, query, exactNumbers);
    records.push(...page.records);
    messages.push(...page.messages);
  }
  if (records[0]?.body === undefined) return null;
  try {
    return await contentOf(records, messages);
  } catch (error) {
    const tooLarge = `it is larger than ${BYTES_MAX >> 20} MiB`;
    return { omitted: error instanceof TooLarge ? tooLarge : 'its record is incomplete or has an unknown form' };
  }
}
