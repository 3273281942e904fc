// The page of one chat, with `useChat`. worker.ts says how to run it.

'use client';
import { Chat, type UIMessage, useChat } from '@ai-sdk/react';
import { useEffect, useMemo, useRef, useState } from 'react';

type Shown = { text: string };
type State = { state: string };
type Data = { model: Shown; text: Shown; question: Shown; incomplete: Shown; status: State; end: State };
type Message = UIMessage<unknown, Data>;

const describe = (data: unknown) => (typeof data === 'string' ? data : JSON.stringify(data));
const endingOf = (message: Message) => message.parts.find((part) => part.type === 'data-end')?.data.state;
const newDraft = () => ({ id: crypto.randomUUID(), text: '' });

export function Conversation({ id }: { id: string }) {
  // Without a `Chat` of your own, version 6 of the AI SDK appends a resumed answer to the cut one.
  const chat = useMemo(() => new Chat<Message>({ id }), [id]);
  const { messages, setMessages, resumeStream, status, error } = useChat({ chat });
  const [draft, setDraft] = useState(newDraft);
  const [isPosting, setPosting] = useState(false);
  const [isStopping, setStopping] = useState(false);
  const [decisions, setDecisions] = useState<Record<string, string | undefined>>({}); // by question
  const actions = useRef<Promise<unknown>>(Promise.resolve());
  const [resumes, setResumes] = useState(0);
  const [cost, setCost] = useState('0');
  const [problem, setProblem] = useState('');
  const report = (cause: Error) => setProblem(cause.message);

  /** Runs one action at a time, so that a message cannot overtake Stop and join the turn that is ending. */
  function act(action: () => Promise<unknown>) {
    actions.current = actions.current.then(action).then(() => setProblem(''), report);
    return actions.current;
  }

  /** Stores the box's text until it has been sent, so that closing the page cannot lose it. */
  function keep(changed: typeof draft) {
    setDraft(changed);
    localStorage.setItem(`draft/${id}`, JSON.stringify(changed));
  }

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
    keep(newDraft());
  }

  async function stop() {
    setStopping(true);
    await act(() => call('stop', {}));
    setStopping(false);
  }

  async function decide(question: string, approve: boolean) {
    const note = (text?: string) => setDecisions((all) => ({ ...all, [question]: text }));
    note('Sending');
    await act(async () => {
      try {
        await call('answers', { id: question, approve });
        note(approve ? 'Approved' : 'Rejected');
      } catch (cause) {
        note(undefined);
        throw cause;
      }
    });
  }

  const last = messages.at(-1);
  const ending = last && endingOf(last);
  const isOpen = last !== undefined && !ending;
  const isRefused = error && 'isRetryable' in error && error.isRetryable === false;
  const isCut = isOpen && !isRefused && (status === 'ready' || status === 'error');
  useEffect(() => setDraft(JSON.parse(localStorage.getItem(`draft/${id}`) ?? 'null') ?? newDraft()), [id]);
  useEffect(() => void load().catch(report), [chat]);
  useEffect(() => void call('cost').then(setCost, report), [chat, isOpen]);
  useEffect(() => {
    const resume = () => resumeStream().finally(() => setResumes(resumes + 1));
    const timer = isCut ? setTimeout(resume, 1000) : undefined; // useChat does not reconnect by itself
    return () => clearTimeout(timer);
  }, [isCut, resumes, resumeStream]);
  useEffect(() => {
    if (ending !== 'failed' && ending !== 'cancelled') return;
    const check = async () => {
      if ((await call('state')) !== ending) await load(); // an operator has retried the turn
    };
    const timer = setInterval(() => check().catch(() => null), 2000); // the next check repeats a failed one
    return () => clearInterval(timer);
  }, [chat, ending]);

  function show(part: Message['parts'][number], isInterrupted: boolean) {
    if (part.type === 'text') return part.text;
    if ('toolCallId' in part) {
      // Stop cannot take back what a tool has done.
      const outcome = part.state === 'output-available' ? ' has finished' : ' has no result, but may have run';
      return (
        <>
          <code title={describe(part.output)}>{part.type.slice('tool-'.length)}</code>
          {isInterrupted && outcome}
        </>
      );
    }
    if (part.type === 'data-status')
      return ['limited', 'retrying'].includes(part.data.state) && <i>{part.data.state}</i>;
    if (part.type === 'data-end') return part.data.state !== 'succeeded' && <i>{part.data.state}</i>;
    if (!('data' in part) || !part.data.text) return null; // a part without text has been reset
    if (part.type !== 'data-question') return <small>{part.data.text}</small>;
    if (isInterrupted || isStopping) return null;
    const question = part.id!;
    return (
      <>
        {describe(JSON.parse(part.data.text))}
        {decisions[question] ? (
          <i> {decisions[question]}</i>
        ) : (
          <>
            <button onClick={() => void decide(question, true)}>Approve</button>
            <button onClick={() => void decide(question, false)}>Reject</button>
          </>
        )}
      </>
    );
  }

  return (
    <main>
      {messages.map((message) => (
        <article key={message.id}>
          {message.parts.map((part, at) => (
            <div key={at}>{show(part, (endingOf(message) ?? 'succeeded') !== 'succeeded')}</div>
          ))}
        </article>
      ))}
      <p role="status">{isCut && error ? 'Reconnecting' : problem || error?.message}</p>
      <form
        onSubmit={(event) => {
          event.preventDefault();
          setPosting(true);
          void act(send).finally(() => setPosting(false));
        }}
      >
        <input
          required
          pattern=".*\S.*"
          readOnly={isPosting}
          value={draft.text}
          onChange={(event) => keep({ ...newDraft(), text: event.target.value })}
        />
        <button disabled={isPosting}>Send</button>
      </form>
      {isOpen && (
        <button disabled={isStopping} onClick={() => void stop()}>
          Stop
        </button>
      )}
      <footer>${cost}</footer>
    </main>
  );
}
