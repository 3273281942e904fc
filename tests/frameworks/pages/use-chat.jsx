import { useChat } from '@ai-sdk/react';
import { createRoot } from 'react-dom/client';

function Part({ part }) {
  if (part.type === 'text') return <p>{part.text}</p>;
  if (part.type === 'reasoning') return <p className="reasoning">{part.text}</p>;
  if (part.type.startsWith('tool-')) {
    return <p className="tool">{`${part.type.slice('tool-'.length)} ${JSON.stringify(part.input)} ${part.output ?? ''}`}</p>;
  }
  if (!part.data?.text) return null;
  if (part.type !== 'data-question') return <p className="data">{part.data.text}</p>;
  return (
    <p>
      {JSON.parse(part.data.text).text} <button onClick={() => fetch(`/approve/${part.id}`, { method: 'POST' })}>Approve</button>
    </p>
  );
}

function App() {
  const { messages, sendMessage } = useChat({ id: 'trip', resume: true });
  const send = ({ key, target }) => key === 'Enter' && sendMessage({ text: target.value });
  return (
    <>
      {messages.map(({ id, parts }) => parts.map((part, at) => <Part key={`${id} ${at}`} part={part} />))}
      <textarea onKeyDown={send} />
    </>
  );
}

createRoot(document.getElementById('root')).render(<App />);
