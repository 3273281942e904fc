import { AssistantRuntimeProvider, ComposerPrimitive, MessagePrimitive, ThreadPrimitive } from '@assistant-ui/react';
import { useAgUiInterrupts, useAgUiRuntime, useAgUiSubmitInterruptResponses } from '@assistant-ui/react-ag-ui';
import { useEffect } from 'react';
import { createRoot } from 'react-dom/client';
import { agent, saved } from './ag_ui_agent.js';

const components = {
  Text: ({ text }) => <p>{text}</p>,
  Reasoning: ({ text }) => <p className="reasoning">{text}</p>,
  tools: { Fallback: ({ toolName, argsText, result }) => <p className="tool">{`${toolName} ${argsText} ${result ?? ''}`}</p> },
  data: { Fallback: ({ data }) => <p className="data">{data.text}</p> },
};

function Message() {
  return (
    <MessagePrimitive.Root>
      <MessagePrimitive.Parts components={components} />
    </MessagePrimitive.Root>
  );
}

function Approvals() {
  const submit = useAgUiSubmitInterruptResponses();
  return useAgUiInterrupts().map(({ id, message }) => (
    <p key={id}>
      {message} <button onClick={() => submit([{ interruptId: id, status: 'resolved', payload: true }])}>Approve</button>
    </p>
  ));
}

function App() {
  const runtime = useAgUiRuntime({ agent });
  useEffect(() => {
    if (saved.length === 0) return;
    runtime.thread.reset(saved);
    runtime.thread.startRun({ parentId: saved.at(-1).id });
  }, []);
  return (
    <AssistantRuntimeProvider runtime={runtime}>
      <ThreadPrimitive.Root>
        <ThreadPrimitive.Messages components={{ Message }} />
        <Approvals />
        <ComposerPrimitive.Root>
          <ComposerPrimitive.Input />
        </ComposerPrimitive.Root>
      </ThreadPrimitive.Root>
    </AssistantRuntimeProvider>
  );
}

createRoot(document.getElementById('root')).render(<App />);
