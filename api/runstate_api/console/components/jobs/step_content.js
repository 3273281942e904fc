// The content of a durable task's open rows. The query parameter `open` lists their numbers.
import { exactNumbers, session } from '../../lib/api.js';
import { canReadContent, loadContent } from '../../lib/content.js';
import { num } from '../../lib/format.js';
import { h } from '../../lib/html.js';
import { id, mut } from '../common/widgets.js';
import { questionContent, questionPreview } from './question_content.js';

const OPEN_MAX = 20;
const SHOWN_CHARACTERS = 20000;
const GIST_CHARACTERS = 120;
const INLINE_CHARACTERS = 80; // longer JSON is indented

const openNumbers = (query) => (query.open ?? '').split(',').map(Number).filter(Boolean).slice(-OPEN_MAX);

let loaded = new Map(); // the content of the rows that are open, by all that it depends on

/** Return the content of each open row by its number: null if it has been deleted, or undefined without permission. */
export async function loadOpenRows(history, task, query) {
  const numbers = openNumbers(query);
  const open = history.records.filter((record) => numbers.includes(record.number) && !record.discarded);
  const keys = open.map(({ number, state, durationMs }) =>
    [session.whoami.keyId, task.id, task.state, history.keptUntil, number, state, durationMs].join());
  const load = ({ number }, i) => (loaded.has(keys[i]) ? loaded.get(keys[i]) : loadContent(task.id, number));
  const contents = canReadContent() ? await Promise.all(open.map(load)) : [];
  loaded = new Map(contents.map((content, i) => [keys[i], content]));
  return new Map(open.map(({ number }, i) => [number, contents[i]]));
}

/** A record's kind and name, and who has answered it. The name of a question is only its ID. */
export const recordName = ({ kind, name, isQuestion, answeredBy }) =>
  h`${isQuestion ? id('question') : h`${mut(kind)} ${id(name)}`}${
    answeredBy && h` ${mut(`answered by ${answeredBy}`)}`}`;

/** A button that opens or closes a record's row. */
export function rowToggle({ number }, label, query) {
  const numbers = openNumbers(query);
  const isOpen = numbers.includes(number);
  const next = isOpen ? numbers.filter((other) => other !== number) : [...numbers, number];
  return h`<button class="opens" aria-expanded="${String(isOpen)}" data-act="query"
    data-args="${JSON.stringify(['open', next.join()])}">${label}</button>`;
}

/** Indent a JSON text, and show a string without its quotes. Any other text stays as it is. */
function readable(json) {
  if (json.length > SHOWN_CHARACTERS) return json;
  try {
    const value = JSON.parse(json, exactNumbers);
    if (value && typeof value === 'string') return value;
    return json.length > INLINE_CHARACTERS ? JSON.stringify(value, null, 1) : json;
  } catch {
    return json;
  }
}

/** The labelled texts of a content. */
function fields({ text, toolCalls = [], response, arguments: given, result, topic, question, error, omitted }) {
  const outcome = question !== undefined ? 'Answer' : topic === undefined ? 'Result' : `Message on ${topic}`;
  return [
    ['Arguments', given],
    ['Error', error],
    ['Reply', text],
    ...toolCalls.map((call) => [`Calls ${call.name}`, readable(call.arguments) || '{}']),
    [outcome, result && readable(result)],
    ['Response body', response],
    ['Not shown', omitted && `The content cannot be shown, because ${omitted}.`],
  ].filter(([, value]) => value);
}

/** One line about a content, which starts with its outcome. */
export function gist(content) {
  const [label, text] = fields({ ...content, arguments: undefined })[0] ?? [];
  const start = content?.question === undefined ? content?.arguments : questionPreview(content.question).find(Boolean);
  const line = [start, label && `${label}: ${text}`].filter(Boolean).join(' → ');
  return line.length > GIST_CHARACTERS ? `${line.slice(0, GIST_CHARACTERS)}…` : line;
}

export const needsPermission = () =>
  h`To see content, sign in with an API key that has the <code>content</code> permission. Create one with
  <code>runstate key create --permissions ${[...session.whoami.permissions, 'content'].join()}</code>.`;

export function contentPanel(content, record) {
  if (content === undefined) return h`<p class="content">${needsPermission()}</p>`;
  if (content === null) {
    return h`<p class="content">The job has succeeded, and its content has been deleted. To keep that of later jobs,
      set or raise their queue’s <code>keep_history</code>.</p>`;
  }
  const rest = (count) => count > 0 &&
    mut(h`${num(count)} more characters. <code>runstate explain --content --json</code> prints all of them.`);
  const shown = fields(content).map(([label, text]) => h`<dt>${label}</dt><dd><pre class="lines"
    tabindex="0">${text.slice(0, SHOWN_CHARACTERS)}</pre>${rest(text.length - SHOWN_CHARACTERS)}</dd>`);
  if (content.question !== undefined)
    return h`<dl class="content"><dt>Question</dt><dd>${questionContent(content.question)}</dd>${shown}</dl>`;
  if ('abandonedAfterMs' in record) return h`<p class="content">Its step ended before a message was received.</p>`;
  const nothing = {
    started: 'It has not ended yet.',
    unfinished: 'The job ended before it did.',
    timed_out: 'No message came before its deadline.',
    withdrawn: 'Its call was cancelled before a message came.',
  }[record.state];
  return shown.length ? h`<dl class="content">${shown}</dl>` : h`<p class="content">${nothing ?? 'It is empty.'}</p>`;
}
