// The space's server-sent event stream. It is read with fetch, because EventSource cannot send an API key.
// Each tab has one stream, which is closed while the tab is hidden. A reconnect resumes from the last cursor, so no
// event is missed unless that cursor is past the retention period.
import { exactNumbers, inSpace, send, session } from './api.js';

const RECONNECT_MS = 2000;
const KEPT = 4000; // recent events buffered for views that are still loading

/** recent: buffered events, newest last. open: whether the stream is connected. */
export const stream = { recent: [], open: false };
let cursor = null;
let closing = null;

/** Read the stream until `unsubscribe`, reconnecting after errors. Calls onEvents(events) for each batch, onOpen(false)
 *  on each connection, and onOpen(true) when the cursor has expired and events were missed. */
export async function subscribe({ onEvents, onOpen }) {
  const stop = (closing = new AbortController());
  while (!stop.signal.aborted) {
    let lost = false;
    try {
      const headers = cursor ? { 'Last-Event-ID': cursor } : {};
      const response = await send('GET', inSpace('watch/stream'), { signal: stop.signal, headers });
      stream.open = true;
      onOpen(false);
      await read(response.body, onEvents);
    } catch (error) {
      if (error.code === 'CURSOR_EXPIRED') [cursor, lost] = [null, true];
    }
    stream.open = false;
    if (lost) onOpen(true);
    else if (!stop.signal.aborted) await new Promise((go) => setTimeout(go, RECONNECT_MS));
  }
}

export const unsubscribe = () => closing?.abort();

/** Close the stream and clear its state, on sign-out. */
export function resetStream() {
  unsubscribe();
  cursor = null;
  stream.recent = [];
}

async function read(body, onEvents) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    session.lastResponseAt = Date.now();
    const blocks = (rest + value).split('\n\n');
    rest = blocks.pop();
    const events = blocks.map(parse).filter(Boolean);
    if (events.length) {
      stream.recent.push(...events);
      if (stream.recent.length > KEPT) stream.recent = stream.recent.slice(-KEPT / 2);
      onEvents(events);
    }
  }
}

function parse(block) {
  // Without the `s` flag, a value would end at a Unicode line separator, which JSON allows in strings.
  const fields = Object.fromEntries(block.split('\n').map((line) => line.match(/^(\w*): ?(.*)/s)?.slice(1) ?? []));
  if (fields.event === 'error') throw new Error(fields.data);
  if (fields.id) cursor = fields.id;
  return fields.data && JSON.parse(fields.data, exactNumbers);
}
