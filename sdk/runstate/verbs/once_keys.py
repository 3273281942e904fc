"""Choose the cluster key of a `once` call, and move to another key if different work already uses it."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable
from typing import Any

from runstate._runtime.definitions import define
from runstate._runtime.fingerprints import Fingerprint, fingerprint
from runstate._session.session import Space
from runstate.errors import ConfigError
from runstate.keys import check_name, work_key
from runstate.verbs import once_fallback


class KeyMaker:
    """Computes the keys of one function's calls."""

    def __init__(self, function: Callable[..., Any], name: str | None, custom: Callable[..., str] | None) -> None:
        """`name` and `custom` are the `name=` and `key=` of `once`. Raises ConfigError."""
        self._function_name = getattr(function, "__name__", "")
        if name is None and self._function_name in ("", "<lambda>"):
            raise ConfigError('once: the function has no name to build a key from; pass one, such as name="research"')
        self.name = check_name(name or self._function_name, "once")
        self._custom = custom
        self._signature = _signature(function)
        self._definition = None if name else define(function)
        self._is_method = self._signature is not None and next(iter(self._signature.parameters), "") in ("self", "cls")

    def key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallKey:
        """Return the key of a call. Raises ConfigError."""
        if self._custom is None:
            args, kwargs = _normalize_arguments(self._signature, args, kwargs)
        shared_key, receiver = work_key(self.name, args, self._custom, kwargs), None
        if self._custom is not None:
            if self._is_method and args:
                receiver = args[0] if isinstance(args[0], type) else type(args[0])
            args, kwargs = (), {}
        return CallKey(self.name, shared_key, fingerprint(self.name, self._definition, args, kwargs, receiver))

    def key_to_forget(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallKey:
        """Like `key`, but raise ConfigError for arguments that no call can have, which would forget nothing."""
        name = self._function_name or self.name
        if self._is_method and not (args and hasattr(args[0], name)):
            raise ConfigError(f"forget: {name} is a method, so pass its object first: obj.{name}.forget(obj, ...)")
        try:
            if self._signature is not None:
                self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise ConfigError(f"forget: {error}; pass the same arguments as in the call of {name}") from None
        return self.key(args, kwargs)


class CallKey:
    """The key of one call. Use it only on the private loop.

    Attributes:
        text: The key to send.
        fingerprint: The fingerprint to send: this call's, or a stored one that matches it.
    """

    def __init__(self, name: str, text: str, call: Fingerprint) -> None:
        self.text = text
        self.fingerprint = call.text
        self._name = name
        self._call = call

    def resolve_locally(self, space: Space, run_id: str, level: int) -> None:
        """Compare this call with those that this process made at level 1."""
        run = (space.session.config.endpoints, run_id)  # in-memory servers all issue the same IDs
        while True:
            first = once_fallback.first_fingerprint(run, self.text, self.fingerprint, remember=level < 2)
            if first == self.fingerprint:
                return
            self.resolve(first, level)

    def resolve(self, stored: str, level: int) -> None:
        """Handle a key that has another fingerprint: accept it if the work is the same, or move to another key."""
        other = Fingerprint.parse(stored)
        if not self._call.matches(other):
            self.text, self.fingerprint = self._call.own_key(self.text), self._call.text
            if level < 2:
                once_fallback.report_collision(self._name)
            if self._call.is_copy(other):
                warnings.warn(
                    f"once: {self._name!r} does not share its result with a copy of the function in another module. If "
                    f"they are meant to share, pass name={self._name!r}. Otherwise give each its own name=.",
                    stacklevel=1,
                )
            return
        self.fingerprint = stored
        if doubt := self._call.describe_ambiguity(other):
            warnings.warn(
                f"once: {self._name!r} shares its result with {doubt}. If they do different work, give each its own "
                f"name=. If they are meant to share, pass name={self._name!r}.",
                stacklevel=1,  # the caller's frames are in another thread
            )


def _signature(function: Callable[..., Any]) -> inspect.Signature | None:
    try:
        return inspect.signature(function)
    except (TypeError, ValueError):
        return None


def _normalize_arguments(
    signature: inspect.Signature | None, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Bind keyword arguments to their positions, so that f("a") and f(name="a") get the same key."""
    if signature is None or not kwargs:
        return args, kwargs
    try:
        bound = signature.bind(*args, **kwargs)
    except TypeError:
        return args, kwargs  # calling the function raises a clearer TypeError
    return bound.args, bound.kwargs
