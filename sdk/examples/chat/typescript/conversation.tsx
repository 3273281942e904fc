// The page of one chat, with `useChat`. worker.ts says how to run it.

'use client';
import { Chat, type UIMessage, useChat } from '@ai-sdk/react';
import { useEffect, useMemo, useState } from 'react';

type Shown = { text: string };
type State = { state: string };
type Data = { model: Shown; text: Shown; question: Shown; incomplete: Shown; status: State; end: State };
type Message = UIMessage<unknown, Data>;

const describe = (data: unknown) => (typeof data === 'string' ? data : JSON.stringify(data));
const newDraft = () => ({ id: crypto.randomUUID(), text: '' });

export function Conversation({ id }: { id: string }) {
  // Without a `Chat` of your own, version 6 of the AI SDK appends a resumed answer to the cut one.
  const chat = useMemo(() => new Chat<Message>({ id }), [id]);
  const { messages, setMessages, resumeStream, status, error } = useChat({ chat });
  const [draft, setDraft] = useState(newDraft);
  const [isPosting, setPosting] = useState(false);
  const [resumes, setResumes] = useState(0);
  const [cost, setCost] = useState('0');
  const [problem, setProblem] = useState('');
  const report = (cause: Error) => setProblem(cause.message);

  async function call(path: string, body?: object) {
    const post = body && { method: 'POST', body: JSON.stringify(body) };
    const response = await fetch(`/api/chat/${id}/${path}`, post);
    if (!response.ok) throw new Error(`The request failed with status ${response.status}.`);
    return response.status === 204 ? null : response.json();
  }

  async function load() {
    const saved: Message[] = await call('messages');
    await chat.stop(); // closes the response, and does not cancel the job
    setMessages(saved);
    if (saved.at(-1)?.role === 'user') void resumeStream();
  }

  async function send() {
    await call('messages', draft);
    await load();
    setDraft(newDraft());
    setProblem('');
  }

  const isOpen = messages.at(-1)?.parts.every((part) => part.type !== 'data-end') ?? false;
  const isRefused = error && 'isRetryable' in error && error.isRetryable === false;
  const isCut = isOpen && !isRefused && (status === 'ready' || status === 'error');
  useEffect(() => void load().catch(report), [chat]);
  useEffect(() => void call('cost').then(setCost, report), [chat, isOpen]);
  useEffect(() => {
    const resume = () => resumeStream().finally(() => setResumes(resumes + 1));
    const timer = isCut ? setTimeout(resume, 1000) : undefined; // useChat does not reconnect by itself
    return () => clearTimeout(timer);
  }, [isCut, resumes, resumeStream]);

  function show(part: Message['parts'][number]) {
    if (part.type === 'text') return part.text;
    if ('toolCallId' in part) return <code title={describe(part.output)}>{part.type.slice('tool-'.length)}</code>;
    if (part.type === 'data-status')
      return ['limited', 'retrying'].includes(part.data.state) && <i>{part.data.state}</i>;
    if (part.type === 'data-end') return part.data.state !== 'succeeded' && <i>{part.data.state}</i>;
    if (!('data' in part) || !part.data.text) return null; // a part without text has been reset
    if (part.type !== 'data-question') return <small>{part.data.text}</small>;
    const decide = (approve: boolean) => call('answers', { id: part.id, approve }).catch(report);
    return (
      <>
        {describe(JSON.parse(part.data.text))}
        <button onClick={() => decide(true)}>Approve</button>
        <button onClick={() => decide(false)}>Reject</button>
      </>
    );
  }

  return (
    <main>
      {messages.map((message) => (
        <article key={message.id}>
          {message.parts.map((part, at) => (
            <div key={at}>{show(part)}</div>
          ))}
        </article>
      ))}
      <p role="status">{isCut && error ? 'Reconnecting' : problem || error?.message}</p>
      <form
        onSubmit={(event) => {
          event.preventDefault();
          setPosting(true);
          send()
            .catch(report)
            .finally(() => setPosting(false));
        }}
      >
        <input
          required
          value={draft.text}
          onChange={(event) => setDraft({ ...newDraft(), text: event.target.value })}
        />
        <button disabled={isPosting}>Send</button>
      </form>
      {isOpen && <button onClick={() => call('stop', {}).catch(report)}>Stop</button>}
      <footer>${cost}</footer>
    </main>
  );
}
