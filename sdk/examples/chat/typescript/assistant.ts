// The agent that answers one turn. `node worker.ts` serves it.

import OpenAI from 'openai';
import runstate, { Meter } from 'runstate-cluster-sdk';
import * as db from './db.ts';

type Message = { chat: string; number: number; text: string };

new Meter('openai', { provider: 'openai', budget: '5' }).instrument();

const load = runstate.step(db.transcript, { name: 'load' });
const setReply = (number: number, reply: string, called: string[]) =>
  db.setReply(number, reply, called, runstate.context()!.jobId!);
const save = runstate.step(setReply, { name: 'save' });
const readPage = runstate.step(() => 'Flights leave daily.', { name: 'read_page' }); // stands for a browser
const askToBook = async () => ((await runstate.ask('Book flight AZ 421?')) === true ? 'booked' : 'declined');
const book = runstate.step(askToBook, { name: 'book' });

const functions: Record<string, () => Promise<string>> = { read_page: readPage, book };
const tools = Object.keys(functions).map((name) => ({ type: 'function' as const, function: { name } }));

async function turn(message: Message): Promise<string> {
  const openai = new OpenAI(); // here, so that building and running the web server needs no key
  const earlier = await load(message.chat, message.number);
  const messages: OpenAI.ChatCompletionMessageParam[] = [...earlier, { role: 'user', content: message.text }];
  const called: string[] = []; // the tools since the last saved reply
  for (;;) {
    const reply = await openai.chat.completions.stream({ model: 'gpt-4o-mini', messages, tools }).finalMessage();
    messages.push(reply);
    for (const call of reply.tool_calls ?? []) if (call.type === 'function') called.push(call.function.name);
    let followUp: Message | null = null;
    for (const call of reply.tool_calls ?? []) {
      if (call.type !== 'function') continue;
      followUp ??= await runstate.receive<Message>('follow-up', { timeout: 0 });
      const content = followUp ? 'skipped for a new message' : await functions[call.function.name]();
      messages.push({ role: 'tool', tool_call_id: call.id, content });
    }
    const isAnswered = !reply.tool_calls?.length;
    if (isAnswered) await save(message.number, reply.content ?? '', called.splice(0));
    followUp ??= await runstate.receive<Message>('follow-up', { timeout: 0, close: isAnswered });
    if (followUp) {
      message = followUp;
      messages.push({ role: 'user', content: message.text });
    } else if (isAnswered) {
      return reply.content ?? '';
    }
  }
}

// A provider refuses a bad request every time. Such a turn fails at once, so that later messages do not wait for it.
export const answer = runstate.agent('turns', turn, {
  stream: { tools: Object.keys(functions) },
  nonRetryable: [OpenAI.BadRequestError],
});
