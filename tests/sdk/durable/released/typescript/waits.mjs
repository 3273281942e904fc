// Scenarios of waits for messages.

import { receive, receiveAny } from 'runstate-cluster-sdk';
import { approval, approved, scenario, waitDelayed } from './scenario.mjs';

async function messages() {
  return [await receive('chat'), await receive('other', { timeout: 0 }), await receive('chat', { timeout: '3d' })];
}

async function severalTopics() {
  return [
    await receiveAny(['sms', 'email']),
    await receiveAny(['email', 'sms', 'email'], { timeout: '3d' }),
    await receiveAny(['sms', 'fax'], { timeout: 0 }),
  ];
}

export default {
  messages: approved({
    before: messages,
    pause: async () => [await approval(), await receive('chat')],
    messages: [
      ['chat', { text: 'Zoë 😀', order: 2n ** 63n }],
      ['chat', 'second'],
      ['chat', 'unread'],
    ],
  }),
  // The deadline passes between the workers.
  deadline: scenario({ pause: () => receive('approval', { timeout: '10m' }), park: waitDelayed }),
  'several topics, answered': scenario({
    before: severalTopics,
    inStep: false,
    messages: [
      ['sms', 'first'],
      ['email', 'second'],
    ],
  }),
  'several topics, open': approved({
    pause: () => receiveAny(['rejection', 'approval', 'abort'], { timeout: '3d' }),
    inStep: false,
  }),
};
