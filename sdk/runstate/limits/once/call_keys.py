"""Identify a call of `once` or `step`, and move a `once` call to another key if different work already uses it."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Callable, Collection
from typing import Any

from runstate._core.identity.definitions import define
from runstate._core.identity.fingerprints import DataReader, Fingerprint, digest_captured, extend_key, fingerprint
from runstate._core.identity.keys import check_name, work_key
from runstate._core.values.codec import as_written, read_signature
from runstate._core.values.models import without_defaults
from runstate._core.work.job_context import JOB
from runstate.errors import ConfigError
from runstate.limits.once import frameworks


class KeyMaker:
    """Computes the keys of one function's calls."""

    def __init__(
        self,
        function: Callable[..., Any],
        name: str | None,
        custom: Callable[..., str] | None,
        ignore: str | Collection[str] = (),
        verb: str = "once",
    ) -> None:
        """`name`, `custom` and `ignore` are the `name=`, `key=` and `ignore=` of the decorator. Raises ConfigError."""
        self._function_name = getattr(function, "__name__", "")
        if name is None and self._function_name in ("", "<lambda>"):
            raise ConfigError(
                f'{verb}: the function has no name to build a key from; pass one, such as name="research"'
            )
        self.name = check_name(name or self._function_name, verb)
        self._function, self._custom = function, custom
        self._signature = read_signature(function) if ignore else _signature(function)
        self._parameters = {} if self._signature is None else dict(self._signature.parameters)
        self._definition = None if name else define(function)
        self._captured = "" if name or verb == "step" else digest_captured(function)
        self._is_method = next(iter(self._parameters), "") in ("self", "cls")
        self._ignored = self._check_ignored(ignore, verb)

    def _check_ignored(self, ignore: str | Collection[str], verb: str) -> frozenset[str]:
        names = [ignore] if isinstance(ignore, str) else ignore
        if not isinstance(names, Collection) or not all(isinstance(each, str) for each in names):
            raise ConfigError(f'{verb}: ignore must be a list of parameter names, such as ["db"], not {ignore!r:.80}')
        if names and self._custom is not None:
            raise ConfigError(
                f"{verb}: ignore= has no effect with key=, which replaces all arguments; pass one of them"
            )
        takes_any = any(each.kind is each.VAR_KEYWORD for each in self._parameters.values())
        if not takes_any and (unknown := sorted(set(names) - set(self._parameters))):
            raise ConfigError(
                f"{verb}: cannot ignore {unknown[0]!r}, because {self._function_name or self.name} has no such "
                f"parameter; it has {', '.join(self._parameters) or 'none that can be inspected'}"
            )
        return frozenset(names)

    def key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallKey:
        """Return the key of a call. Raises ConfigError."""
        if self._custom is not None:
            shared_key = work_key(self.name, args, self._custom, kwargs)
            return self._call_key(shared_key, (), {}, self._class(args))
        return self._key_without(self._ignored, args, kwargs)

    @property
    def is_custom(self) -> bool:
        """Whether the user's function computes the keys."""
        return self._custom is not None

    def identity(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """Return what identifies a step's call, and the arguments that count, by name. Raises ConfigError.

        A method's object is left out. So are arguments that have their defaults, so that a deploy can add a parameter.
        """
        if self._custom is not None or self._signature is None:
            return work_key(self.name, args, self._custom, kwargs), {}
        kept = {}
        for name, value in self._signature.bind(*args, **kwargs).arguments.items():
            parameter = self._parameters[name]
            if parameter.kind is parameter.VAR_KEYWORD:
                kept.update(value)
            elif name not in ("self", "cls") and not _is_default(value, parameter.default):
                kept[name] = value
        given = {
            name: each for name, each in kept.items() if not (name in self._ignored or frameworks.is_step_context(each))
        }
        try:
            return work_key(self.name, [given]), given
        except ConfigError as error:
            raise ConfigError(
                f"{error}. A replay skips the step, and with it any change to an argument that the key leaves out, so "
                "only read such an argument."
            ) from None

    def short_identity(self, given: dict[str, Any]) -> str | None:
        """Return a step's identity without the fields that have their defaults, or None if it has no typed values."""
        short = without_defaults(given)
        return None if short == given else work_key(self.name, [short])

    def _key_without(self, omitted: frozenset[str], args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallKey:
        """Return the key that the call would have if the function lacked some parameters."""
        kept_args, kept_kwargs = _normalize_arguments(self._signature, args, kwargs, omitted)
        try:
            shared_key = work_key(self.name, kept_args, None, kept_kwargs)
        except Exception:
            # Some contexts are plain data, and have stored results under keys that include them. So a context is
            # replaced only if the call has no key otherwise.
            if not (contexts := self._find_contexts(omitted, args, kwargs)):
                raise
        else:
            receiver = self._class(args) if omitted and next(iter(self._parameters)) in omitted else None
            key = self._call_key(shared_key, kept_args, kept_kwargs, receiver)
            if any(map(frameworks.is_mcp_context, (*kept_args, *kept_kwargs.values()))) and not _keeps_old_keys():
                key.omission = "the client in its MCP context"
            return key
        if _keeps_old_keys():
            return self._key_without(omitted.union(contexts), args, kwargs)
        return self._key_with_data(contexts, omitted, args, kwargs)

    def _key_with_data(
        self, contexts: dict[str, Any], omitted: frozenset[str], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> CallKey:
        """Return the key that the call would have with the plain data of each context in its place."""
        replaced: dict[int, object] = {}
        omission = None
        for name, context in contexts.items():
            data = frameworks.data_of(context)
            reader = DataReader()
            if digest := reader.digest(data):
                is_argument = reader.opaque is None and not reader.has_private and frameworks.has_key(data)
                replaced[id(context)] = data if is_argument else digest  # so that `forget` can take the data
            else:
                omitted |= {name}
            if reader.opaque is not None:
                omission = f"the {reader.opaque.__name__} in its context {name!r}"
        args = tuple(replaced.get(id(each), each) for each in args)
        key = self._key_without(omitted, args, {name: replaced.get(id(each), each) for name, each in kwargs.items()})
        key.omission = omission or key.omission
        return key

    def _call_key(self, text: str, args: tuple[Any, ...], kwargs: dict[str, Any], receiver: type | None) -> CallKey:
        is_old = _keeps_old_keys()
        if self._captured and not is_old:
            text = extend_key(text, self._captured)
        call = fingerprint(self.name, self._definition, args, kwargs, receiver)
        return CallKey(self.name, text, call, shares_states=is_old)

    def _class(self, args: tuple[Any, ...]) -> type | None:
        """Return the class on which a method was called."""
        if not (self._is_method and args):
            return None
        return args[0] if isinstance(args[0], type) else type(args[0])

    def _find_contexts(self, omitted: frozenset[str], args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return the other arguments that are a framework's context, by name."""
        positional = [name for name, each in self._parameters.items() if each.kind <= each.POSITIONAL_OR_KEYWORD]
        named = {**dict(zip(positional, args, strict=False)), **kwargs} if self._parameters else {}
        return {name: each for name, each in named.items() if name not in omitted and frameworks.is_context(each)}

    def key_to_forget(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallKey:
        """Like `key`, but raise ConfigError for arguments that no call can have, which would forget nothing.

        Arguments that are not part of the key may be missing, because only a running agent has a context to pass.
        """
        name = self._function_name or self.name
        if self._is_method and not (args and hasattr(args[0], name)):
            raise ConfigError(f"forget: {name} is a method, so pass its object first: obj.{name}.forget(obj, ...)")
        if self._signature is None:
            return self.key(args, kwargs)
        optional = set() if self._custom is not None else {*self._ignored, *self._context_parameters()}
        try:
            missing = optional.difference(self._signature.bind_partial(*args, **kwargs).arguments, kwargs)
            _bind_without(self._signature, args, kwargs, missing)
        except TypeError as error:
            hint = f". To leave out {', '.join(sorted(optional))}, pass the others by name" if optional else ""
            raise ConfigError(f"forget: {error}; pass the same arguments as in the call of {name}{hint}") from None
        return self._key_without(self._ignored | missing, args, kwargs) if missing else self.key(args, kwargs)

    def _context_parameters(self) -> list[str]:
        """Return the required parameters that are annotated as a framework's context."""
        required = (each for each in self._parameters.values() if each.default is each.empty)
        hints = {each.name: as_written(self._function, each.name, each.annotation) for each in required}
        return [name for name, hint in hints.items() if frameworks.names_context(hint)]


class CallKey:
    """The key of one call. Use it only on the private loop.

    Attributes:
        text: The key to send.
        fingerprint: The fingerprint to send: this call's, or a stored one that matches it.
        identity: What a history knows the call by. A deploy that edits or moves the function's file does not change it.
        omission: Describes something that may identify a customer, and that the key cannot cover. Otherwise None.
    """

    def __init__(self, name: str, text: str, call: Fingerprint, *, shares_states: bool) -> None:
        """`shares_states` says whether to accept the result of the same body with other defaults or another class."""
        self.text = text
        self.fingerprint = call.text
        self.identity = extend_key(call.own_key(text), call.state)
        self.omission: str | None = None
        self._name = name
        self._shares_states = shares_states
        self._call = call

    def resolve(self, stored: str) -> None:
        """Handle a key that has another fingerprint: accept it if the work is the same, or move to another key."""
        other = Fingerprint.parse(stored)
        if not self._call.matches(other):
            self.text, self.fingerprint = self._call.own_key(self.text), self._call.text
            if self._call.is_copy(other):
                warnings.warn(
                    f"once: {self._name!r} does not share its result with a copy of the function in another module. If "
                    f"they are meant to share, pass name={self._name!r}. Otherwise give each its own name=.",
                    stacklevel=1,
                )
            return
        if self._call.has_other_state(other) and not self._shares_states:
            self.text = extend_key(self.text, self._call.state)
            self.fingerprint = self._call.text
            return
        self.fingerprint = stored
        if self._call.is_namesake(other):
            warnings.warn(
                f"once: {self._name!r} shares its result with a function with a different body, in a file of the same "
                "name in another directory. If they do different work, give each its own name=. If they are meant to "
                f"share, pass name={self._name!r}.",
                stacklevel=1,  # the caller's frames are in another thread
            )


def _keeps_old_keys() -> bool:
    """Return whether the caller's job has begun with keys that omit contexts and captured values."""
    return (job := JOB.get()) is not None and job.origin.keys_once_by_arguments


def _is_default(value: object, default: object) -> bool:
    return value is default or (type(value) is type(default) and type(value) in (str, int, float) and value == default)


def _signature(function: Callable[..., Any]) -> inspect.Signature | None:
    try:
        return inspect.signature(function)
    except (TypeError, ValueError):  # also from a lazy annotation such as `int | "Page"`; stored keys depend on that
        return None
    except Exception:
        return read_signature(function)


def _normalize_arguments(
    signature: inspect.Signature | None, args: tuple[Any, ...], kwargs: dict[str, Any], omitted: Collection[str]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Bind keyword arguments to their positions, so that f("a") and f(name="a") get the same key."""
    if signature is None or not (kwargs or omitted):
        return args, kwargs
    try:
        bound = _bind_without(signature, args, kwargs, omitted) if omitted else signature.bind(*args, **kwargs)
    except TypeError:
        if omitted:
            raise  # the remaining arguments could be those of a valid call
        return args, kwargs  # calling the function raises a clearer TypeError
    return bound.args, bound.kwargs


def _bind_without(
    signature: inspect.Signature, args: tuple[Any, ...], kwargs: dict[str, Any], omitted: Collection[str]
) -> inspect.BoundArguments:
    """Bind a call as if the function lacked some parameters. Raises TypeError if any other argument is missing."""
    given = signature.bind_partial(*args, **{name: each for name, each in kwargs.items() if name not in omitted})
    reduced = signature.replace(parameters=[each for each in signature.parameters.values() if each.name not in omitted])
    kept = reduced.bind_partial()
    kept.arguments.update({name: each for name, each in given.arguments.items() if name not in omitted})
    return reduced.bind(*kept.args, **kept.kwargs)
