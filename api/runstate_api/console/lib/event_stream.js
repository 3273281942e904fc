// What happens, as it happens: the events of the space, read with fetch because EventSource cannot send a key.
// One stream a tab, closed while nobody sees it. It goes on from the last position it was told, so nothing is missed;
// when that is past the retention, `lost` says so once.
import { inSpace, send, session } from './api.js';

const AGAIN_MS = 2000;
const KEPT = 4000; // events that a page which is made meanwhile can still look at

/** recent: newest last. open: whether events come in now. */
export const stream = { recent: [], open: false };
let cursor = null;
let closing = null;

/** heard(events): of each piece that comes in. opened(lost): the stream stands, anew or again. */
export async function follow({ heard, opened }) {
  const stop = (closing = new AbortController());
  while (!stop.signal.aborted) {
    let lost = false;
    try {
      const headers = cursor ? { 'Last-Event-ID': cursor } : {};
      const response = await send('GET', inSpace('watch/stream'), { signal: stop.signal, headers });
      stream.open = true;
      opened(false);
      await read(response.body, heard);
    } catch (error) {
      if (error.code === 'CURSOR_EXPIRED') [cursor, lost] = [null, true];
    }
    stream.open = false;
    if (lost) opened(true);
    else if (!stop.signal.aborted) await new Promise((go) => setTimeout(go, AGAIN_MS));
  }
}

export const unfollow = () => closing?.abort();

/** Forget everything, for another key. */
export function forget() {
  unfollow();
  cursor = null;
  stream.recent = [];
}

async function read(body, heard) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    session.heard = Date.now();
    const blocks = (rest + value).split('\n\n');
    rest = blocks.pop();
    const events = blocks.map(parse).filter(Boolean);
    if (events.length) {
      stream.recent.push(...events);
      if (stream.recent.length > KEPT) stream.recent = stream.recent.slice(-KEPT / 2);
      heard(events);
    }
  }
}

function parse(block) {
  const fields = Object.fromEntries(block.split('\n').map((line) => line.match(/^(\w*): ?(.*)/)?.slice(1) ?? []));
  if (fields.event === 'error') throw new Error(fields.data);
  if (fields.id) cursor = fields.id;
  return fields.data && JSON.parse(fields.data);
}
