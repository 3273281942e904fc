"""The transcript, which the workers and the web servers share. On several machines, use a database server instead.

Each row has a user's message, the job that has taken it, the reply, and how a turn without a reply has ended.
"""

import sqlite3
from contextlib import closing
from typing import Any


def query(sql: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect("chats.db", timeout=60)) as connection, connection:
        return connection.execute(sql, values).fetchall()


query("CREATE TABLE IF NOT EXISTS messages (chat, id, text, job, reply, state, note, UNIQUE (chat, id))")


def add(chat: str, id: str, text: str) -> tuple[int, str | None]:
    """Store a message unless it exists. Return its number and its job."""
    query("INSERT OR IGNORE INTO messages (chat, id, text) VALUES (?, ?, ?)", chat, id, text)
    return query("SELECT rowid, job FROM messages WHERE chat = ? AND id = ?", chat, id)[0]


def set_job(number: int, job_id: str) -> None:
    query("UPDATE messages SET job = ? WHERE rowid = ?", job_id, number)


def set_reply(number: int, reply: str, job_id: str) -> None:
    """Store the job too, in case the web server has died before `set_job`."""
    query("UPDATE messages SET reply = ?, job = ? WHERE rowid = ?", reply, job_id, number)


def set_ending(job_id: str, state: str, note: str | None) -> None:
    query("UPDATE messages SET state = ? WHERE job = ? AND reply IS NULL", state, job_id)
    query("UPDATE messages SET note = ? WHERE rowid = (SELECT max(rowid) FROM messages WHERE job = ?)", note, job_id)


def last_job(chat: str) -> str | None:
    return query("SELECT job, max(rowid) FROM messages WHERE chat = ? AND job NOT NULL", chat)[0][0]


def transcript(chat: str, number: int) -> list[dict[str, str]]:
    """Return the last 20 rows before a message, in the model's format, without the text that a turn has failed on."""
    columns = "iif(state = 'failed' AND reply IS NULL, NULL, text), coalesce(reply, note)"
    sql = f"SELECT {columns} FROM messages WHERE chat = ? AND rowid < ? ORDER BY rowid DESC LIMIT 20"
    rows = query(sql, chat, number)
    pairs = [pair for text, reply in reversed(rows) for pair in (("user", text), ("assistant", reply))]
    return [{"role": role, "content": content} for role, content in pairs if content]
