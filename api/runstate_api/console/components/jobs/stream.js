// The text that a job and its sub-agents have streamed.
import { num, pluralize } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { banner, id, link, mut, section, to } from '../common/widgets.js';

// The page is drawn twice a second, and a stream can have 4 MiB.
const PARTS_MAX = 50;
const SHOWN_CHARACTERS = 20000;

const TITLES = {
  model: () => mut('model'),
  reasoning: () => mut('reasoning'),
  text: id,
  tool: (name) => h`${mut('call of')} ${id(name)}`,
  'tool-result': (name) => h`${mut('result of')} ${id(name)}`,
};

/** The part of a tool is one piece of JSON. */
function textOf({ kind, text }) {
  if (!kind.startsWith('tool')) return text;
  try {
    const data = JSON.parse(text);
    return `${data.arguments ?? data.result}${data.shortened ? '…' : ''}`;
  } catch {
    return text; // a client of the HTTP API can write any text
  }
}

function partEntry(shown, stream) {
  const { part, jobId, queue, kind, name } = shown;
  const text = textOf(shown);
  const what = TITLES[kind](name);
  const who = jobId !== stream.jobId && h` ${mut('in')} ${link(to('tasks', jobId), queue)}`;
  const omitted = text.length - SHOWN_CHARACTERS;
  const note = omitted > 0 && h` ${mut(`without its first ${num(omitted)} characters`)}`;
  return h`<div data-key="${part}"><dt>${what}${who}${note}</dt><dd class="lines">${
    text.slice(-SHOWN_CHARACTERS)}</dd></div>`;
}

/** Questions are left out, because they have their own section. */
export function streamSection(stream) {
  const parts = [...stream.parts.values()];
  const texts = parts.filter(({ kind, text }) => text && kind in TITLES);
  const isIncomplete = parts.some(({ kind }) => kind === 'incomplete');
  if (!texts.length && !isIncomplete) return null;
  const count = `${texts.length > PARTS_MAX ? `the last ${PARTS_MAX} of ` : ''}${pluralize(texts.length, 'part')}`;
  const warning = isIncomplete && banner('Some text is missing from this stream. The job’s result is not affected.');
  const entries = texts.slice(-PARTS_MAX).map((part) => partEntry(part, stream));
  const list = entries.length > 0 && h`<div class="stream" data-key="stream" tabindex="0"><dl>${entries}</dl></div>`;
  return section('Stream', h`${warning}${list}`, mut(count));
}
