// The transcript, which the workers and the web servers share. On several machines, use a database server instead.
// The functions are async so that such a server needs no change in their callers.
//
// Each row has a user's message, the job that has taken it, the reply, and how a turn without a reply has ended.

import { DatabaseSync, type SQLInputValue } from 'node:sqlite';

type Row = [
  id: string,
  text: string,
  job: string | null,
  reply: string | null,
  state: string | null,
  note: string | null,
  tools: string,
];
type Message = { role: 'user' | 'assistant'; content: string };

function query<T>(sql: string, ...values: SQLInputValue[]): T[] {
  using database = new DatabaseSync('chats.db', { timeout: 60_000, returnArrays: true });
  return database.prepare(sql).all(...values) as T[];
}

query('CREATE TABLE IF NOT EXISTS messages (chat, id, text, job, reply, state, note, UNIQUE (chat, id))');
query('CREATE TABLE IF NOT EXISTS tools (number INTEGER PRIMARY KEY, names)'); // that were called for a reply

/** Stores a message unless it exists. Returns its number and its job. */
export async function add(chat: string, id: string, text: string): Promise<[number, string | null]> {
  query('INSERT OR IGNORE INTO messages (chat, id, text) VALUES (?, ?, ?)', chat, id, text);
  return query<[number, string | null]>('SELECT rowid, job FROM messages WHERE chat = ? AND id = ?', chat, id)[0];
}

export async function setJob(number: number, jobId: string): Promise<void> {
  query('UPDATE messages SET job = ? WHERE rowid = ?', jobId, number);
}

/** Stores the job too, in case the web server has died before `setJob`. */
export async function setReply(number: number, reply: string, tools: string[], jobId: string): Promise<void> {
  query('REPLACE INTO tools VALUES (?, ?)', number, JSON.stringify(tools));
  query('UPDATE messages SET reply = ?, job = ? WHERE rowid = ?', reply, jobId, number);
}

export async function setEnding(jobId: string, state: string, note: string | null): Promise<void> {
  query('UPDATE messages SET state = ? WHERE job = ? AND reply IS NULL', state, jobId);
  query('UPDATE messages SET note = ? WHERE rowid = (SELECT max(rowid) FROM messages WHERE job = ?)', note, jobId);
}

export async function lastJob(chat: string): Promise<string | null> {
  return query<[string | null]>('SELECT job, max(rowid) FROM messages WHERE chat = ? AND job NOT NULL', chat)[0][0];
}

export async function rows(chat: string): Promise<Row[]> {
  const columns = "id, text, job, reply, state, note, coalesce(names, '[]')";
  const tables = 'messages LEFT JOIN tools ON number = messages.rowid';
  return query<Row>(`SELECT ${columns} FROM ${tables} WHERE chat = ? ORDER BY messages.rowid`, chat);
}

/** Returns the last 20 rows before a message, in the model's format, without the text that a turn has failed on. */
export async function transcript(chat: string, number: number): Promise<Message[]> {
  const columns = "iif(state = 'failed' AND reply IS NULL, NULL, text), coalesce(reply, note)";
  const sql = `SELECT ${columns} FROM messages WHERE chat = ? AND rowid < ? ORDER BY rowid DESC LIMIT 20`;
  const messages: Message[] = [];
  for (const [text, reply] of query<[string | null, string | null]>(sql, chat, number).toReversed()) {
    if (text) messages.push({ role: 'user', content: text });
    if (reply) messages.push({ role: 'assistant', content: reply });
  }
  return messages;
}
