"""Read the rows of a batch from an iterable or a data frame."""

from __future__ import annotations

import math
from collections.abc import AsyncIterable, AsyncIterator, Iterator, Mapping
from typing import Any

from runstate.errors import ConfigError

FRAME_ROWS = 1000  # that are converted at once


def check_inputs(inputs: Any) -> None:
    """Raise ConfigError if iterating over the inputs would not give rows."""
    kind = type(inputs).__name__
    if isinstance(inputs, (str, bytes, bytearray, Mapping)):
        raise ConfigError(f"map: got one {kind}, and would send a job for each of its parts. Pass a list of rows.")
    if not _is_frame(inputs):
        return
    if not (hasattr(inputs, "iloc") or hasattr(inputs, "iter_rows")):
        raise ConfigError(f"map: can read the data frames of pandas and Polars, but not a {kind}. Pass its rows.")
    if len(set(map(str, inputs.columns))) < len(inputs.columns):
        raise ConfigError("map: two columns of the data frame have the same name. Rename one, or it would be lost.")


async def read_inputs(inputs: Any) -> AsyncIterator[Any]:
    """Yield the rows. This suspends only if the inputs are asynchronous."""
    if isinstance(inputs, AsyncIterable):
        async for input in inputs:
            yield input
    else:
        for input in _frame_rows(inputs) if _is_frame(inputs) else inputs:
            yield input


def _is_frame(inputs: Any) -> bool:
    return hasattr(type(inputs), "columns") and hasattr(type(inputs), "shape")


def _frame_rows(frame: Any) -> Iterator[dict[str, Any]]:
    for row in _pandas_rows(frame) if hasattr(frame, "iloc") else frame.iter_rows(named=True):
        yield {str(name): _plain(cell) for name, cell in row.items()}


def _pandas_rows(frame: Any) -> Iterator[dict[str, Any]]:
    for start in range(0, len(frame), FRAME_ROWS):
        part = frame.iloc[start : start + FRAME_ROWS]
        yield from part.astype(object).where(part.notna(), None).to_dict("records")


def _plain(cell: Any) -> Any:
    """Return a NumPy number or array as plain data, and an empty cell as None."""
    value = cell.tolist() if hasattr(cell, "tolist") else cell
    return None if isinstance(value, float) and math.isnan(value) else value
