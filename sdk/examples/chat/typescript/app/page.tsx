// The home page, which shows one chat.

import { Conversation } from '../conversation.tsx';

export default function Page() {
  return <Conversation id="trip" />;
}
