"""Keep values of more than 64 KiB in a payload store: a directory or a bucket that fsspec can reach.

The cluster then holds a reference, `{"$runstate.payload": {"sha256": "<64 hex digits>", "bytes": <size>}}`. It contains
no URL, so a producer cannot make a worker read from anywhere but the worker's own store. User data of the same shape is
wrapped as `{"$runstate.payload": {"inline": <data>}}`.

Workers of runstate-sdk do not unwrap a message, so its reference has another marker, `$runstate.message`. User data of
that shape goes to the store too, and all other small messages are sent as they are.

Work that would be lost with the value passes its call's `signal`. A failure of the store is then reported and retried
until the signal is set, which raises LeaseLostError or StoppedError. That includes a denied request: the store has
passed `check_store`, so the cause is one that an operator can cure, such as an expired token.
"""

from __future__ import annotations

import copy
import errno
import hashlib
import importlib
import json
import os
import re
import time
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from runstate._core.runtime import clock
from runstate._core.runtime.checking import is_checking
from runstate._core.runtime.reporting import report
from runstate._core.runtime.signals import AnyOf, Flag, Signal
from runstate._core.runtime.threads import run_in_thread
from runstate._core.values.encoding import serialize
from runstate.errors import (
    ConfigError,
    LeaseLostError,
    NotFoundError,
    ResultTooLargeError,
    StoppedError,
    UnavailableError,
    ValidationError,
)

type Operation[T] = Callable[[Any, str, dict[str, float]], T]  # takes a file system, its root and a request's options

INLINE_BYTES = 65_536
MARKER = "$runstate.payload"
MESSAGE_MARKER = "$runstate.message"
RETRY_SECONDS = (0.1, 0.4, 1.5, 4.0)  # the pauses within one round of tries
ROUND_SECONDS = 30.0  # the deadline of a round, which includes the driver's own retries
BYTES_PER_SECOND = 100_000  # the slowest transfer that a first round allows for
OUTAGE_PAUSE_SECONDS = 30.0  # the longest pause between rounds

SETTING = "runstate.configure(payload_store=...) or RUNSTATE_PAYLOAD_STORE"
_PERMANENT = (PermissionError, FileNotFoundError, FileExistsError, NotADirectoryError, NotImplementedError)
_checked: set[str] = set()

# In an offline replay, the values that its file has, by their hashes.
EXPORTED: ContextVar[Mapping[str, Any] | None] = ContextVar("runstate_exported_payloads", default=None)


class Upload(dict[str, Any]):
    """A reference, with the content that must be written before it is sent."""

    def __init__(self, store: str, content: bytes, what: str, marker: str = MARKER) -> None:
        self._store = store
        self._content = content
        self._what = what
        self._digest = hashlib.sha256(content).hexdigest()
        super().__init__({marker: {"sha256": self._digest, "bytes": len(content)}})

    def write(self, signal: Signal | None = None) -> None:
        """Write the object even if it exists. That repairs a corrupt one, and restarts its age for expiry rules."""

        def put(files: Any, root: str, options: dict[str, float]) -> None:
            _put(files, f"{root}/{self._digest}.json", self._content, options)

        _retry(self._store, f"write {self._what} to", put, len(self._content), signal)

    async def awrite(self, signal: Signal | None = None) -> None:
        """Async version of `write`."""
        await _in_thread(self.write, signal)


def is_reference(data: Any) -> bool:
    """Return whether `unpack` has to read the store."""
    body = _body(data)
    return (
        body.keys() == {"sha256", "bytes"}
        and type(body["bytes"]) is int
        and isinstance(body["sha256"], str)
        and re.fullmatch("[0-9a-f]{64}", body["sha256"]) is not None
    )


def reference_in_message(data: Any) -> dict[str, Any] | None:
    """Return the reference for `unpack` if a message is in the store."""
    reference = {MARKER: data.get(MESSAGE_MARKER)} if isinstance(data, dict) and len(data) == 1 else None
    return reference if is_reference(reference) else None


def prepare(store: str | None, data: Any, what: str) -> Any:
    """Like `pack`, but return an `Upload` instead of writing to the store."""
    inline = _escape(data)
    content = serialize(inline)
    if len(content) <= INLINE_BYTES:
        return inline
    store = _require_store(store, len(content), what)
    return Upload(store, content if inline is data else serialize(data), what)


def prepare_message(store: str | None, data: Any) -> Any:
    """Return the data of a message, or an `Upload` of it. Raises ResultTooLargeError or ConfigError."""
    content = serialize(data)
    if len(content) <= INLINE_BYTES:
        if reference_in_message(data) is None:
            return data
        if store is None:
            raise ConfigError(
                f"failed to send the message: it has the form of a {MESSAGE_MARKER} reference. Put it inside another "
                f"object, or set a payload store with {SETTING}."
            )
    return Upload(_require_store(store, len(content), "the message"), content, "the message", MESSAGE_MARKER)


def pack(store: str | None, data: Any, what: str, signal: Signal | None = None) -> Any:
    """Return what to send for JSON data: the data, or a reference after writing it to the store.

    what: names the value in errors, such as "the result".

    Raises:
        ResultTooLargeError: The data exceeds 64 KiB and there is no store.
        ConfigError: The store cannot be used.
        UnavailableError: The store kept failing.
    """
    if not isinstance(prepared := prepare(store, data, what), Upload):
        return prepared
    prepared.write(signal)
    return dict(prepared)


async def apack(store: str | None, data: Any, what: str, signal: Signal | None = None) -> Any:
    """Async version of `pack`."""
    if not isinstance(prepared := prepare(store, data, what), Upload):
        return prepared
    await prepared.awrite(signal)
    return dict(prepared)


def unpack(store: str | None, data: Any, signal: Signal | None = None) -> Any:
    """Return the JSON data that `pack` was given.

    Raises:
        ConfigError: The data is a reference, and there is no store or it cannot be used.
        NotFoundError: The store does not have the object.
        ValidationError: The object is corrupt.
        UnavailableError: The store kept failing.
    """
    if is_reference(data):
        return _read(store, data[MARKER]["sha256"], data[MARKER]["bytes"], signal)
    return data[MARKER]["inline"] if _is_escaped(data) else data


async def aunpack(store: str | None, data: Any, signal: Signal | None = None) -> Any:
    """Async version of `unpack`."""
    return await _in_thread(partial(unpack, store, data), signal) if is_reference(data) else unpack(store, data)


def check_store(store: str | None) -> None:
    """Write and delete a small object, unless that has already succeeded. Raises ConfigError or UnavailableError."""
    if store is None or store in _checked or is_checking():
        return

    def probe(files: Any, root: str, options: dict[str, float]) -> None:
        path = f"{root}/check-{uuid.uuid4().hex}.tmp"
        _put(files, path, b"{}", options)
        with suppress(Exception):  # the SDK needs no permission to delete
            files.rm_file(path, **options)

    _try_until(store, "write to", probe, clock.monotonic() + ROUND_SECONDS)
    _checked.add(store)


def is_checked(store: str | None) -> bool:
    """Return whether `check_store` has nothing left to do."""
    return store is None or store in _checked


async def acheck_store(store: str | None) -> None:
    """Async version of `check_store`."""
    if not is_checked(store):
        await run_in_thread(lambda: check_store(store))


async def _in_thread[T](call: Callable[[Signal | None], T], signal: Signal | None) -> T:
    """Run `call` in a thread, with a signal that is also set if the caller is cancelled."""
    left = Flag()
    try:
        return await run_in_thread(lambda: call(None if signal is None else AnyOf([signal, left])))
    finally:
        left.set()


def _body(data: Any) -> dict[str, Any]:
    body = data.get(MARKER) if isinstance(data, dict) and len(data) == 1 else None
    return body if isinstance(body, dict) else {}


def _is_escaped(data: Any) -> bool:
    return _body(data).keys() == {"inline"}


def _escape(data: Any) -> Any:
    return {MARKER: {"inline": data}} if is_reference(data) or _is_escaped(data) else data


def _require_store(store: str | None, size: int, what: str) -> str:
    if store is None:
        raise ResultTooLargeError(
            f"failed to store {what}: its size of {size} bytes exceeds {INLINE_BYTES} bytes. "
            f"Set a payload store with {SETTING}, or store the value elsewhere and pass a reference."
        )
    return store


def _put(files: Any, path: str, content: bytes, options: dict[str, float]) -> None:
    """Create an object so that readers see all of it or nothing."""
    if files.async_impl:  # an object store, where an upload is atomic
        files.pipe_file(path, content, **options)
        return
    files.makedirs(path.rpartition("/")[0], exist_ok=True)
    temporary = f"{path}.{uuid.uuid4().hex}.tmp"
    try:
        with files.open(temporary, "wb") as file:
            file.write(content)
            if getattr(files, "local_file", False):
                file.flush()
                os.fsync(file.fileno())
        files.mv(temporary, path)
    except Exception:
        with suppress(Exception):
            files.rm_file(temporary)
        if not (files.exists(path) and files.cat_file(path) == content):  # some refuse to rename onto a file
            raise


def _read(store: str | None, digest: str, size: int, signal: Signal | None) -> Any:
    if digest in (exported := EXPORTED.get() or {}):
        return copy.deepcopy(exported[digest])
    if store is None:
        raise ConfigError(
            f"failed to read a value of {size} bytes: it is in a payload store, and this process has none. "
            f"Set the writer's store with {SETTING}."
        )

    def get(files: Any, root: str, options: dict[str, float]) -> bytes | None:
        try:
            return bytes(files.cat_file(f"{root}/{digest}.json", **options))
        except FileNotFoundError:
            return None

    content = _retry(store, "read from", get, size, signal)
    where = f"{digest}.json from payload_store={_redact(store)!r}"
    if content is None:
        raise NotFoundError(
            f"failed to read {where}: it does not exist. Check that every process uses the same store, and that the "
            "store keeps objects for as long as the cluster keeps results."
        )
    if len(content) == size and hashlib.sha256(content).hexdigest() == digest:
        with suppress(ValueError):
            return json.loads(content)
    raise ValidationError(
        f"failed to read {where}: it is corrupt, because its content does not match its hash and size. "
        "Restore it from a backup, or run the work again."
    )


def _retry[T](store: str, action: str, operation: Operation[T], size: int, signal: Signal | None) -> T:
    """Make one round of tries, or with a signal, as many as it takes. Each round allows for a slower transfer."""
    rounds = 0
    while True:
        rounds += 1
        deadline = clock.monotonic() + ROUND_SECONDS + rounds * size / BYTES_PER_SECOND
        try:
            return _try_until(store, action, operation, deadline)
        except (ConfigError, UnavailableError) as error:
            if signal is None:
                raise
            if not signal.is_set():
                report(f"waiting for the payload store, and retrying until it works: {error.message}")
            if signal.wait(min(2 ** (rounds - 1), OUTAGE_PAUSE_SECONDS)):
                kind = StoppedError if isinstance(signal.reason, StoppedError) else LeaseLostError
                raise kind(f"stopped waiting for the payload store: {signal.reason}") from error


def _try_until[T](store: str, action: str, operation: Operation[T], deadline: float) -> T:
    """Retry failures that may pass. The deadline also cancels a request, but only an async driver allows that."""
    failed, delays = f"failed to {action} payload_store={_redact(store)!r}", iter(RETRY_SECONDS)
    while True:
        files = None
        try:
            files, root = _open(store, failed)
            return operation(files, root, {"timeout": deadline - clock.monotonic()} if files.async_impl else {})
        except ConfigError:
            raise
        except Exception as error:
            cause = _redact(f"{type(error).__name__}: {error}").removesuffix(": ")
            if isinstance(error, PermissionError) and files is not None:
                files.clear_instance_cache()  # so that the next request reads the credentials again
            if isinstance(error, _PERMANENT) or getattr(error, "errno", None) == errno.EROFS:
                raise ConfigError(f"{failed}: {cause}. Check the location and its permissions.") from error
            if (delay := next(delays, None)) is None or clock.monotonic() + delay >= deadline:
                raise UnavailableError(f"{failed}: {cause}. Check the store and its credentials.") from error
        time.sleep(delay)


def _open(store: str, failed: str) -> tuple[Any, str]:
    """Return the file system and the root path. fsspec caches file systems for each process."""
    try:
        url_to_fs = importlib.import_module("fsspec.core").url_to_fs  # optional, and has no type annotations
    except ImportError:
        raise ConfigError(f"{failed}: fsspec is not installed. Install it with: pip install fsspec") from None
    try:
        files, root = url_to_fs(store)
    except (ImportError, ValueError, TypeError) as error:
        raise ConfigError(
            f"{failed}: {_redact(str(error))}. Use a directory, or a URL whose fsspec driver is installed, such as "
            "s3://bucket/prefix with s3fs."
        ) from error
    return files, root.rstrip("/")


def _redact(text: str) -> str:
    """Remove the credentials from URLs."""
    return re.sub(r"(://[^\s?]*)\?[^\s'\"]*", r"\1", re.sub(r"://[^/\s]*@", "://", text))
