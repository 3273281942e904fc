"""The service's own database, with a row for each message. On several machines, use a shared database instead.

A message gets its `report` when publishing begins, and its `draft` when its reply is final.
"""

import json
import os
import sqlite3
from typing import NamedTuple

from pydantic import BaseModel

db = sqlite3.connect(os.environ.get("SERVICE_DATABASE", "service.db"), timeout=60, isolation_level=None)
db.row_factory = sqlite3.Row
db.execute(
    "CREATE TABLE IF NOT EXISTS messages (customer, id, chat, text, run, job, draft, report, UNIQUE (customer, id))"
)
db.execute("CREATE INDEX IF NOT EXISTS by_chat ON messages (customer, chat)")
db.execute("CREATE TABLE IF NOT EXISTS notes (customer, id, notes, UNIQUE (customer, id))")


class ChatMessage(BaseModel):
    """A customer's message. The page chooses its `id` and that of its `chat`."""

    customer: str
    text: str
    id: str = ""
    chat: str = ""


class Draft(BaseModel):
    """The lead's text. For each call of its tool, `notes` has the topics, each with what its reader has written."""

    text: str
    notes: list[list[tuple[str, str]]]


class Turn(NamedTuple):
    """The IDs of the run and the job that answer a message."""

    run: str
    job: str


def get(customer: str, id: str) -> sqlite3.Row | None:
    return db.execute("SELECT * FROM messages WHERE customer = ? AND id = ?", (customer, id)).fetchone()


def messages(customer: str, chat: str) -> list[sqlite3.Row]:
    tables = "messages LEFT JOIN notes USING (customer, id)"
    select = f"SELECT * FROM {tables} WHERE customer = ? AND chat = ? ORDER BY messages.rowid"
    return db.execute(select, (customer, chat)).fetchall()


def add(message: ChatMessage) -> sqlite3.Row:
    """Store a message unless its ID exists, and return the row with that ID."""
    insert = "INSERT OR IGNORE INTO messages (customer, id, chat, text) VALUES (:customer, :id, :chat, :text)"
    db.execute(insert, message.model_dump())
    select = "SELECT * FROM messages WHERE customer = :customer AND id = :id"
    return db.execute(select, message.model_dump()).fetchone()


def rows_before(message: ChatMessage) -> list[sqlite3.Row]:
    """Return the last 20 messages of the chat before this one, oldest first."""
    own_row = "SELECT rowid FROM messages WHERE customer = :customer AND id = :id"
    earlier = f"SELECT * FROM messages WHERE customer = :customer AND chat = :chat AND rowid < ({own_row})"
    return db.execute(f"{earlier} ORDER BY rowid DESC LIMIT 20", message.model_dump()).fetchall()[::-1]


def transcript_before(message: ChatMessage) -> list[tuple[str, str | None]]:
    """Return the earlier messages with their replies. A message whose turn was stopped or has failed has none."""
    return [(row["text"], row["report"] or row["draft"]) for row in rows_before(message)]


def last_turn_before(message: ChatMessage) -> Turn | None:
    turns = [Turn(row["run"], row["job"]) for row in rows_before(message) if row["job"]]
    return turns[-1] if turns else None


def set_turn(message: ChatMessage, turn: Turn) -> None:
    update = "UPDATE messages SET run = ?, job = ? WHERE customer = ? AND id = ?"
    db.execute(update, (turn.run, turn.job, message.customer, message.id))


def begin_publishing(message: ChatMessage, report: str) -> None:
    db.execute("UPDATE messages SET report = ? WHERE customer = ? AND id = ?", (report, message.customer, message.id))


def is_publishing(customer: str, run: str) -> bool:
    select = "SELECT 1 FROM messages WHERE customer = ? AND run = ? AND report NOT NULL AND draft IS NULL"
    return db.execute(select, (customer, run)).fetchone() is not None


def set_reply(message: ChatMessage, draft: Draft, report: str) -> None:
    db.execute("REPLACE INTO notes VALUES (?, ?, ?)", (message.customer, message.id, json.dumps(draft.notes)))
    update = "UPDATE messages SET draft = ?, report = ? WHERE customer = ? AND id = ?"
    db.execute(update, (draft.text, report, message.customer, message.id))
