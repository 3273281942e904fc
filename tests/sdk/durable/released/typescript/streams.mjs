// Scenarios of jobs with `stream: true`, whose readers must get each text once.

import { ask as askPerson, part, step } from 'runstate-cluster-sdk';
import { closedStream } from './agents.mjs';
import { ask } from './models.mjs';
import { answer, waitAskingChild } from './questions.mjs';
import { act, effect, PHASE, queue, resultOf, scenario, stop } from './scenario.mjs';

/** Returns the job's result, and for each part its final text, and whether it was ever reset and has ended. */
async function readParts(job) {
  const result = await resultOf(job);
  const parts = new Map();
  for await (const piece of job.stream({ reasoning: true, tools: true, ends: true })) {
    if (piece.kind === 'question') continue;
    if (!parts.has(piece.part)) {
      const { queue, kind, name, step } = piece;
      parts.set(piece.part, { queue, kind, name, step, text: '', reset: false });
    }
    const known = parts.get(piece.part);
    if (piece.reset) Object.assign(known, { text: '', reset: true });
    known.text += piece.text;
    known.end = Boolean(piece.end && known.text);
  }
  for (const known of parts.values()) {
    if (known.kind.startsWith('tool')) known.text = JSON.parse(known.text);
  }
  return [result, [...parts.values()]];
}

const streamed = (pause, fields) => scenario({ pause, inStep: false, queue: 'streams', finish: readParts, ...fields });

async function modelText() {
  const replies = [await ask('short stream', { stream: true }), await ask('whole reply')];
  await act('keep the replies');
  await stop();
  return [...replies, await ask('last reply')];
}

/** The call asks for no stream, so its text appears only when the second worker returns it. */
async function withheldText() {
  const seen = await ask('draft to return');
  await act('check the draft');
  await stop();
  return JSON.parse(seen.at(-1)).choices[0].message.content;
}

async function ownParts() {
  async function writeSummary(write) {
    write('Zoë 😀');
    await act('draft the summary');
    await stop();
    write(' has won');
  }
  const summarize = step(() => part('summary', writeSummary), { name: 'summarize' });

  part('status', (write) => write('Planning'));
  part('changed', (write) => write(`Written in ${PHASE}`));
  if (PHASE === 'park') part('omitted', (write) => write('Only once'));
  await part('status', async (write) => {
    write('Searching');
    await step(() => write(effect('found in a step')), { name: 'search' })();
    await summarize();
    write(', done');
  });
  return null;
}

/** The first worker dies in the middle of a reply. */
async function unfinishedAnswer() {
  await act('greet');
  return ask(PHASE === 'park' ? 'endless stream' : 'short stream again', { stream: true });
}

async function waitText(job) {
  for await (const piece of job.stream()) {
    if (piece.text) return;
  }
}

/** The text of the closed stream stays until the second worker's model call. */
async function closedAnswer() {
  const seen = await closedStream();
  await stop();
  return [seen, await ask('reply in its place')];
}

async function writeAbout(topic) {
  return [await ask(`write about ${topic}`), await askPerson('Print it?'), await ask(`revise ${topic}`)];
}

const writers = queue('writers', writeAbout, { verb: 'agent', stream: true });
const delegate = async () => [await ask('plan the book'), await writers.gather(['rivers'])];

async function answerAndRead(lead) {
  await answer(lead);
  return readParts(lead);
}

/** The result of the second tool is first sent by the second worker, which must find its call in the stream. */
function reasoningAndTools() {
  const lookUp = step((number) => effect(`look up order ${number}`), { name: 'lookUp' });
  async function investigate() {
    const messages = [{ role: 'user', content: 'Where are my orders?' }];
    for (const number of [1, 2]) {
      const reply = JSON.parse((await ask(`use a tool ${number}`, { messages })).at(-1)).choices[0].message;
      const result = { role: 'tool', tool_call_id: `call_${number}`, content: await lookUp(number) };
      messages.push({ role: 'assistant', ...reply }, result);
    }
    await stop();
    return ask('explain the orders', { messages });
  }
  return step(investigate, { name: 'investigate' })();
}

/** The sub-agent goes on under the second worker, and only the cluster knows that it is hidden. */
async function hiddenStep() {
  async function screen() {
    part('verdict', (write) => write('Harmless'));
    return [await ask('screen the book'), await writers.gather(['secrets'])];
  }
  const seen = await Promise.all([step(screen, { name: 'screen', stream: false })(), ask('greet the reader')]);
  return [seen, await ask('present the book')];
}

export default {
  'streamed replies': streamed(modelText),
  'withheld text': streamed(withheldText),
  'streamed parts': streamed(ownParts),
  'unfinished streamed reply': streamed(unfinishedAnswer, { park: waitText }),
  'closed streamed reply': streamed(closedAnswer),
  'streaming sub-agent': streamed(delegate, { park: waitAskingChild, finish: answerAndRead }),
  'streamed reasoning and tools': streamed(reasoningAndTools, { queue: 'detailed streams' }),
  'hidden step': streamed(hiddenStep, { park: waitAskingChild, finish: answerAndRead }),
};
