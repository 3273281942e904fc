// An AG-UI agent that remembers the user's messages, so that a page can post them again after a reload.

import { HttpAgent } from '@ag-ui/client';

export const saved = JSON.parse(sessionStorage.getItem('messages') ?? '[]');
export const agent = new HttpAgent({ url: '/ag-ui', threadId: 'trip' });

agent.subscribe({
  onRunInitialized({ messages }) {
    sessionStorage.setItem('messages', JSON.stringify(messages.filter(({ role }) => role === 'user')));
  },
});
