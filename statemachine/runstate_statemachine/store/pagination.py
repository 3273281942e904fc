"""Keyset pagination over ordered indexes.

A cursor encodes the order value of the last row examined, so it stays valid when rows are added or deleted.
"""

from base64 import b64decode, urlsafe_b64encode
from binascii import Error as Base64Error
from collections.abc import Callable, Hashable, Sequence
from heapq import merge
from typing import Any, TypeVar

import msgspec

from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Rows

R = TypeVar("R", bound=Record)
EXAMINED_MAX = 10_000  # rows that one page examines, even if few of them match
PAGE_BYTES_MAX = 4 << 20  # a page ends once the rows that it returned or decoded reach this `Table.size`
_BASE64_DIGITS = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
_TO_STANDARD_ALPHABET = bytes.maketrans(b"-_", b"+/")
# The type allows no nesting, because a deeply nested cursor could overflow the stack.
_orders = msgspec.msgpack.Decoder(int | str | tuple[int | str, ...])


def page(
    rows: Rows[R],
    index: Ordered[R],
    group: Hashable,
    limit: int,
    cursor: str | None,
    matches: Callable[[R], bool] = lambda _: True,
    *,
    may_match: Callable[[Any], bool] = lambda _: True,
    by_size: bool = True,
    reverse: bool = False,
    stop: Callable[[R], bool] = lambda _: False,
    more_groups: Sequence[Hashable] = (),
    on_row: Callable[[], None] = lambda: None,
    is_full: Callable[[], bool] = lambda: False,
) -> tuple[list[R], str | None]:
    """Return up to `limit` rows of a group and the cursor of the next page, which is None at the end.

    A page can have fewer rows, or none, and still have a cursor. Raises VALIDATION_FAILED for an invalid cursor.

    Args:
        may_match: Takes a row's key. If it returns False, the row is skipped without being read.
        by_size: Whether PAGE_BYTES_MAX applies.
        reverse: List in descending order.
        stop: Ends the list before the first row for which it returns True.
        more_groups: Groups to merge into the list. The index must declare `key`.
        on_row: Called for each row that is examined. An operation passes `Context.search`.
        is_full: Ends the page early, for a `matches` that reads other records. It must be False at first.
    """
    found: list[R] = []
    groups = (group, *more_groups)
    first = next(filter(None, (rows.first(index, one) for one in groups)), None)
    after = decode_cursor(cursor)
    if after is not None and first is not None and not _comparable(after, index.order(first)):
        raise ApiError(
            VALIDATION_FAILED, "cursor: does not belong to this list; pass the nextCursor of its previous page"
        )
    last_key, size = None, 0
    keys_of = rows.backwards_keys if reverse else rows.ordered_keys
    for examined, key in enumerate(merge(*[keys_of(index, one, after) for one in groups], reverse=reverse)):
        if len(found) == limit or examined == EXAMINED_MAX or (by_size and size >= PAGE_BYTES_MAX) or is_full():
            return found, encode_cursor(index.order(rows[last_key]))
        on_row()
        last_key = key
        if not may_match(key):
            continue
        row = rows[key]
        if stop(row):
            break
        if matches(row):
            found.append(row)
        elif not rows.is_settled(key):
            continue
        size += rows.table.size(row)
    return found, None


def encode_cursor(order: Any) -> str:
    return urlsafe_b64encode(msgspec.msgpack.encode(order)).rstrip(b"=").decode()


def decode_cursor(cursor: str | None) -> Any:
    if cursor is None:
        return None
    try:
        return _orders.decode(decode_base64(cursor))
    except (UnicodeEncodeError, Base64Error, msgspec.DecodeError) as error:
        raise ApiError(VALIDATION_FAILED, "cursor: is malformed; pass the nextCursor of the previous page") from error


def decode_base64(text: str) -> bytes:
    """Decode either alphabet. This skips other ASCII characters, and whatever follows the padding.

    Operations take cursors too, so every node must accept the same damaged ones. Each version of Python has its own
    rules for those, and these are the rules of 3.11, on which the released logs were written.
    """
    digits = bytearray()
    pads = 0
    for byte in text.encode("ascii").translate(_TO_STANDARD_ALPHABET) + b"=" * (-len(text) % 4):
        if byte in _BASE64_DIGITS:
            digits.append(byte)
            pads = 0
        elif byte == ord("="):
            pads += 1
            if len(digits) % 4 >= 2 and len(digits) % 4 + pads >= 4:
                digits += b"=" * pads
                break
    return b64decode(digits, validate=True)


def _comparable(left: Any, right: Any) -> bool:
    if isinstance(left, tuple) and isinstance(right, tuple):
        return len(left) == len(right) and all(map(_comparable, left, right, strict=False))
    return type(left) is type(right)
