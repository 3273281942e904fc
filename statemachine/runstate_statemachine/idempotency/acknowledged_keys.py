"""The idempotency keys whose responses a client has acknowledged (Raft thesis, section 6.3).

An acknowledged response is deleted, but a delayed copy of its request may still arrive and must not be applied again.
Keys that can be acknowledged have the form `SESSION:NUMBER[:SUFFIX]`, so one bit per key identifies them. A bitmap
replaces the thesis's low-water mark, which one request that waits for hours would hold back.
"""

import re
from typing import TypeAlias

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Table

BLOCK_KEYS = 1_024

_NUMBERED = re.compile(r"([^:]+):(0|[1-9][0-9]{0,14})(?::.*)?")

BlockId: TypeAlias = tuple[str, str, int]


class Block(Record, frozen=True):
    """A bitmap of BLOCK_KEYS consecutive keys of one session. expires_at_ms: lease time."""

    space: str
    session: str
    number: int
    bits: bytes
    expires_at_ms: int


def _expire(context: Context, block: Block) -> None:
    context.rows(BLOCKS).delete(BLOCKS.key(block))


BLOCKS: Table[Block] = Table(
    "idempotency_acknowledged",
    Block,
    key=lambda b: (b.space, b.session, b.number),
    space=lambda b: b.space,
    weight=lambda b: 384 + len(b.session.encode()),
    due=(Due("idempotency.expire-acknowledged", "lease", at=lambda b: b.expires_at_ms, run=_expire),),
)


def locate(view: View, key: str) -> tuple[BlockId, int] | None:
    """Return the block of a key and its bit mask there, or None if the key has no session and number."""
    match = _NUMBERED.fullmatch(key)
    if match is None:
        return None
    number, bit = divmod(int(match[2]), BLOCK_KEYS)
    return (view.space, match[1], number), 1 << bit


def contains(view: View, key: str) -> bool:
    """Return whether the key was acknowledged."""
    location = locate(view, key)
    return location is not None and bool(_bits(view, location[0]) & location[1])


def add(context: Context, block_id: BlockId, mask: int, kept_ms: int) -> None:
    """Mark keys of one block as acknowledged, and keep the whole block for kept_ms from now."""
    bits = (_bits(context, block_id) | mask).to_bytes(BLOCK_KEYS // 8)
    context.rows(BLOCKS).put(Block(*block_id, bits, context.lease_now_ms + kept_ms))


def _bits(view: View, block_id: BlockId) -> int:
    block = view.rows(BLOCKS).get(block_id)
    return 0 if block is None or block.expires_at_ms <= view.lease_now_ms else int.from_bytes(block.bits)
