"""A conventional PostgreSQL task queue: one table, consumed with `FOR UPDATE SKIP LOCKED`.

As in runstate, a key deduplicates submissions and results are kept. A taken task is hidden until its lease expires, so
a crashed worker needs no cleanup job, and a token fences late completions. To minimize round trips, each step is one
prepared statement in its own transaction on a persistent connection.
"""

from itertools import count

import asyncpg

from ops.bench.works import Operation, UnexpectedAnswer

_QUEUE = "bench"
_LEASE_S = 60
_TABLE = """
CREATE TABLE tasks (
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
CREATE INDEX unsettled ON tasks (queue, visible_at) WHERE ended_at IS NULL;
"""
_SUBMIT = """
INSERT INTO tasks (queue, run, key, input) VALUES ($1, 'bench', $2, $3) ON CONFLICT (run, key) DO NOTHING RETURNING id
"""
_TAKE = f"""
UPDATE tasks SET visible_at = now() + interval '{_LEASE_S} s', attempt = attempt + 1, holder = $2,
    token = gen_random_uuid()
WHERE id = (
    SELECT id FROM tasks WHERE queue = $1 AND ended_at IS NULL AND visible_at <= now()
    ORDER BY visible_at LIMIT 1 FOR UPDATE SKIP LOCKED
)
RETURNING id, key, input, attempt, token
"""
_COMPLETE = """
UPDATE tasks SET ended_at = now(), result = $3 WHERE id = $1 AND token = $2 AND ended_at IS NULL RETURNING id
"""
# Each connection caches its query plans, and a plan made for an empty table would scan a full one.
_BY_INDEX = {"enable_seqscan": "off", "enable_sort": "off", "enable_bitmapscan": "off"}

_workers = count()


async def connect(port: int, password: str) -> "asyncpg.Connection":
    """Open a connection. Raises OSError if the server is not listening."""
    return await asyncpg.connect(
        host="127.0.0.1", port=port, user="postgres", password=password, database="postgres", server_settings=_BY_INDEX
    )


async def make_table(connection: "asyncpg.Connection") -> None:
    await connection.execute(_TABLE)


async def task_round(connection: "asyncpg.Connection", payload: str, result: str) -> Operation:
    """Submit a task, then take and complete the oldest ready one: three transactions."""
    me = f"w{next(_workers)}"
    numbers = count()
    submit, take, complete = [await connection.prepare(text) for text in (_SUBMIT, _TAKE, _COMPLETE)]

    async def operation() -> None:
        if await submit.fetchval(_QUEUE, f"{me}-{next(numbers)}", payload) is None:
            raise UnexpectedAnswer("a key was there already")
        while (taken := await take.fetchrow(_QUEUE, me)) is None:
            pass  # other workers took the visible tasks first
        if await complete.fetchval(taken["id"], taken["token"], result) is None:
            raise UnexpectedAnswer(f"task {taken['id']} was taken twice")

    return operation


async def require_settled(connection: "asyncpg.Connection") -> None:
    """Check that every task was completed exactly once. Raises UnexpectedAnswer."""
    left = await connection.fetchval("SELECT count(*) FROM tasks WHERE ended_at IS NULL OR attempt <> 1")
    if left:
        raise UnexpectedAnswer(f"{left} tasks were left, or taken twice")
