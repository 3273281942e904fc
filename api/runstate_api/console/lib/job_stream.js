// Reading the stream of the job that is on screen. Its pieces emit no event, so it has a long poll of its own.
import { ApiError, inSpace, send, session } from './api.js';

const WAIT_MS = 10000; // shorter than the timeout of a request
const RETRY_MS = 2000;

let known = null; // the stream that was read last

/** Read until nothing more is stored, after waiting up to `waitMs` for the first piece. Return whether it changed. */
async function read(stream, waitMs) {
  const signal = AbortSignal.any([stream.closing.signal, AbortSignal.timeout(2 * WAIT_MS)]);
  const body = { streams: [{ taskId: stream.taskId, after: stream.cursor, include: ['reasoning', 'tools'] }], waitMs };
  const [page] = (await (await send('POST', inSpace('streams/read'), { body, signal })).json()).pages;
  if (!page) return false;
  // Either the job has no stream, or a restore has lost the cursor and the next read starts again.
  if (page.error) stream.parts.clear();
  for (const piece of page.pieces) {
    const before = piece.reset ? '' : (stream.parts.get(piece.part)?.text ?? '');
    stream.parts.set(piece.part, { ...piece, text: before + piece.text });
  }
  stream.jobId = page.jobId;
  stream.cursor = page.error ? null : page.cursor;
  stream.hasEnded = page.error ? page.error.code !== 'CURSOR_EXPIRED' : 'state' in page;
  if (page.more) await read(stream, 0);
  return true;
}

/** Read what is new, unless a read is under way. Return whether the stream has changed. */
export async function pollStream(stream, waitMs = WAIT_MS) {
  if (stream.hasEnded || Date.now() < stream.idleAt) return false;
  stream.idleAt = Infinity;
  try {
    const hasChanged = await read(stream, waitMs);
    stream.idleAt = 0;
    return hasChanged;
  } catch (error) {
    // The page's own refresh reports a lost node or a revoked key.
    stream.hasEnded = error instanceof ApiError && [401, 403, 404].includes(error.status);
    stream.idleAt = Date.now() + RETRY_MS;
    return false;
  }
}

/** Return a job's stream, with its `parts` by their IDs. `pollStream` updates it. */
export async function loadStream(task) {
  const key = [session.whoami.keyId, task.id, task.retriedAs].join(); // a retry continues a stream that had ended
  if (known?.key === key) return known;
  known?.closing.abort(); // a browser has only six connections to a node
  const stream = { key, taskId: task.id, parts: new Map(), cursor: null, idleAt: 0, closing: new AbortController() };
  known = stream;
  await pollStream(stream, 0);
  return stream;
}
