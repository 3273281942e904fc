"""A conventional PostgreSQL task queue: one table, consumed with `FOR UPDATE SKIP LOCKED`.

As in runstate, a key deduplicates submissions and results are kept. A taken task is hidden until its lease expires, and
a token fences late completions. Each step is one prepared statement in its own transaction.
"""

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count

import asyncpg
import msgspec

from ops.bench.framework.load import Client, Operation, UnexpectedResponse
from ops.bench.peers.postgres import PostgresServer
from ops.bench.workloads import BATCH, LEASE_SECONDS, PAYLOAD

_JSON = msgspec.json.encode(PAYLOAD).decode()
_TABLE = """
CREATE TABLE IF NOT EXISTS tasks (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    queue text NOT NULL,
    run text NOT NULL,
    key text NOT NULL,
    input json NOT NULL,
    visible_at timestamptz NOT NULL DEFAULT now(),
    attempt integer NOT NULL DEFAULT 0,
    holder text,
    token uuid,
    result json,
    ended_at timestamptz,
    UNIQUE (run, key)
);
CREATE INDEX IF NOT EXISTS unsettled ON tasks (queue, visible_at) WHERE ended_at IS NULL;
"""
_INSERT = "INSERT INTO tasks (queue, run, key, input) {rows} ON CONFLICT (run, key) DO NOTHING RETURNING id"
_SUBMIT = _INSERT.format(rows="VALUES ('bench', 'bench', $1, $2)")
_SUBMIT_MANY = _INSERT.format(rows="SELECT 'bench', 'bench', * FROM unnest($1::text[], $2::json[])")
_LEASE = f"""
UPDATE tasks
SET visible_at = now() + interval '{LEASE_SECONDS} s', attempt = attempt + 1, holder = $1, token = gen_random_uuid()
"""
_READY = "SELECT id FROM tasks WHERE queue = 'bench' AND ended_at IS NULL AND visible_at <= now() ORDER BY visible_at"
_DELIVERY = "RETURNING id, key, input, attempt, token"
_TAKE = f"{_LEASE} WHERE id = ({_READY} LIMIT 1 FOR UPDATE SKIP LOCKED) {_DELIVERY}"
_TAKE_MANY = f"{_LEASE} WHERE id = ANY(ARRAY({_READY} LIMIT $2 FOR UPDATE SKIP LOCKED)) {_DELIVERY}"
_COMPLETE = """
UPDATE tasks SET ended_at = now(), result = $3 WHERE id = $1 AND token = $2 AND ended_at IS NULL RETURNING id
"""
_COMPLETE_MANY = """
UPDATE tasks SET ended_at = now(), result = done.result
FROM unnest($1::bigint[], $2::uuid[], $3::json[]) AS done (id, token, result)
WHERE tasks.id = done.id AND tasks.token = done.token AND ended_at IS NULL RETURNING tasks.id
"""
# Plan each statement once, and always by index: a plan made for an empty table would scan a full one.
_PLANNER = {
    "plan_cache_mode": "force_generic_plan",
    **dict.fromkeys(
        ("enable_seqscan", "enable_sort", "enable_bitmapscan", "enable_hashjoin", "enable_mergejoin"), "off"
    ),
}


def client(server: PostgresServer, workload: Callable[[asyncpg.Connection], Awaitable[Operation]]) -> Client:
    """Return a client of the workload. The first client of a turn prepares the table."""

    @asynccontextmanager
    async def open_client(number: int) -> AsyncIterator[Operation]:
        connection = await asyncpg.connect(server.url, ssl=False, server_settings=_PLANNER)
        try:
            if number == 0:
                await connection.execute(_TABLE)
                # Dead rows slow a queue down, and autovacuum could start during another system's turn.
                await connection.execute("VACUUM ANALYZE tasks")
            yield await workload(connection)
        finally:
            await connection.close()

    return open_client


async def task(connection: asyncpg.Connection) -> Operation:
    """Submit a task, then take and complete the oldest one: three transactions."""
    worker, numbers = secrets.token_hex(6), count()
    submit, take, complete = [await connection.prepare(text) for text in (_SUBMIT, _TAKE, _COMPLETE)]

    async def operation() -> None:
        if await submit.fetchval(f"{worker}-{next(numbers)}", _JSON) is None:
            raise UnexpectedResponse("a task key already existed")
        while (taken := await take.fetchrow(worker)) is None:
            pass  # other workers took all the tasks that this transaction could see
        if await complete.fetchval(taken["id"], taken["token"], _JSON) is None:
            raise UnexpectedResponse(f"task {taken['id']} was taken twice")

    return operation


async def task_batch(connection: asyncpg.Connection) -> Operation:
    """Submit, take and complete BATCH tasks, with one statement for each step."""
    worker, numbers, payloads = secrets.token_hex(6), count(), [_JSON] * BATCH
    submit, take, complete = [await connection.prepare(text) for text in (_SUBMIT_MANY, _TAKE_MANY, _COMPLETE_MANY)]

    async def operation() -> None:
        if len(await submit.fetch([f"{worker}-{next(numbers)}" for _ in range(BATCH)], payloads)) != BATCH:
            raise UnexpectedResponse("a task key already existed")
        taken: list[asyncpg.Record] = []
        while wanted := BATCH - len(taken):
            taken += await take.fetch(worker, wanted)
        if len(await complete.fetch([row["id"] for row in taken], [row["token"] for row in taken], payloads)) != BATCH:
            raise UnexpectedResponse("a task was taken twice")

    return operation
