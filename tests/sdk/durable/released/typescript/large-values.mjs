// Scenarios of values that are not in the history, because they are in the payload store or in another job.

import { createHash, randomBytes } from 'node:crypto';
import { ask, receive, step } from 'runstate-cluster-sdk';
import { answer } from './questions.mjs';
import { act, effect, queue, scenario, stop, waitStopped } from './scenario.mjs';

export const PADDING = 'Zoë 😀 '.repeat(7_000); // over 64 KiB
// A user's data with the form of a reference.
const LOOKALIKE = { '$runstate.message': { sha256: '0'.repeat(64), bytes: 1 } };
const PAGES = 790; // of 11 KB, which fill half a history

export const digest = (value) => createHash('sha256').update(JSON.stringify(value)).digest('hex');

const scan = (document) => effect(`scan ${document.replace(PADDING, '')}`) + PADDING;
export const scans = queue('scans', scan, { verb: 'agent' });
const abstracts = queue('abstracts', (topic) => effect(`abstract of ${topic}`) + '.'.repeat(2_000));

async function storedResults() {
  const screenshot = step(() => ({ image: effect('screenshot') + PADDING }), { name: 'screenshot' });
  return [
    digest(await screenshot()),
    digest(await scans(`letter${PADDING}`)),
    digest(await scans.gather(['invoice', 'receipt'])),
  ];
}

async function storedMessages() {
  return [digest(await receive('document')), await receive('document'), digest(await ask('Which text?'))];
}

async function answerAtLength(job) {
  await answer(job, `answer ${PADDING}`);
  await waitStopped(job);
}

async function unreadMessage() {
  await stop();
  return digest(await receive('document'));
}

/** The history only refers to the child's result. Equal pages keep the archive small. */
async function halfFullHistory() {
  const page = randomBytes(8_000).toString('base64');
  const readPage = step(() => page, { name: 'readPage' });
  for (let count = 0; count < PAGES; count++) await readPage();
  return [digest(await abstracts('the pages')), await act('file the abstract')];
}

export default {
  'stored results': scenario({ before: storedResults, inStep: false, queue: 'former agents' }),
  'stored messages': scenario({
    before: storedMessages,
    pause: unreadMessage,
    inStep: false,
    messages: [
      ['document', `read ${PADDING}`],
      ['document', LOOKALIKE],
      ['document', `unread ${PADDING}`],
    ],
    park: answerAtLength,
  }),
  'half-full history': scenario({ before: halfFullHistory, inStep: false, queue: 'former agents' }),
};
