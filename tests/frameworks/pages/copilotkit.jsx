import {
  CopilotChat,
  CopilotChatConfigurationProvider,
  CopilotKitProvider,
  useCopilotKit,
  useInterrupt,
  useRenderTool,
} from '@copilotkit/react-core/v2';
import '@copilotkit/react-core/v2/styles.css';
import { useEffect } from 'react';
import { createRoot } from 'react-dom/client';
import { z } from 'zod';
import { agent, saved } from './ag_ui_agent.js';

const agents = { default: agent };
const activities = [
  { activityType: 'model', content: z.object({ text: z.string() }), render: ({ content }) => <p className="data">{content.text}</p> },
];
// Its own renderer folds reasoning away once that has ended.
const messageView = { reasoningMessage: ({ message }) => <p className="reasoning">{message.content}</p> };

function Chat() {
  const { copilotkit } = useCopilotKit();
  useRenderTool({
    name: '*',
    render: ({ name, parameters, result }) => <p className="tool">{`${name} ${JSON.stringify(parameters)} ${result ?? ''}`}</p>,
  });
  useInterrupt({
    render: ({ interrupt, resolve }) => (
      <p>
        {interrupt.message} <button onClick={() => resolve(true)}>Approve</button>
      </p>
    ),
  });
  useEffect(() => {
    if (saved.length === 0) return;
    agent.setMessages(saved);
    void copilotkit.runAgent({ agent });
  }, []);
  // For an explicit thread, it would discard these messages and ask its own runtime for them.
  return (
    <CopilotChatConfigurationProvider threadId="trip" hasExplicitThreadId={false}>
      <CopilotChat messageView={messageView} />
    </CopilotChatConfigurationProvider>
  );
}

createRoot(document.getElementById('root')).render(
  <CopilotKitProvider agents__unsafe_dev_only={agents} renderActivityMessages={activities} enableInspector={false}>
    <Chat />
  </CopilotKitProvider>,
);
