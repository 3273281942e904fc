"""Convert a function's results or a handler's inputs to JSON, and restore them from its annotations.

    value ── encoding ──> JSON ── shapes ──> value
                                     ^
    function ── signatures ── annotations

`encode` also restores the value and compares the two, so a value that would come back changed is never stored.
"""

from __future__ import annotations

import json
import logging
import sys
import threading
import warnings
from collections.abc import Callable
from typing import Any, Literal

from runstate._values.annotations import compile_annotation
from runstate._values.comparison import Comparison
from runstate._values.dropped import find_dropped, report_dropped
from runstate._values.encoding import Encoder, is_form, serialize
from runstate._values.shapes import ANY, Loader, Mismatch, Shape
from runstate._values.signatures import MISSING, Site, function_name, input_annotation, result_annotation
from runstate.errors import ConfigError, ValidationError

_LOADER = Loader(is_form)
_TOO_DEEP = "it contains itself or is nested too deeply. Remove the cycle or flatten it"
_warning_lock = threading.Lock()


class Codec:
    """Converts the results or the inputs of one function. It is thread-safe and can be pickled."""

    def __init__(
        self,
        role: Literal["result", "input"],
        function: Callable[..., Any] | None,
        annotation: Any,
        noun: str = "",
        *,
        allows_lone_surrogates: bool = False,
    ) -> None:
        """`noun` replaces the role in messages about values that belong to no function."""
        self._role = role
        self._allows_lone_surrogates = allows_lone_surrogates
        self._subject = f"the {noun or role}" if function is None else f"the {role} of {function_name(function)}()"
        self._annotation = _describe(annotation)
        self._shape: Shape = ANY
        self._pending = None if function is None or annotation is MISSING else (annotation, Site(function, annotation))
        self._warned = function is None
        self._annotation_is_wrong = False
        self._left_behind: str | None = None  # a class of the annotation that could not be pickled

    def check(self) -> None:
        """Resolve the annotation, once. Raises ConfigError if it names a class that can never be restored."""
        if (pending := self._pending) is None:
            return
        annotation, site = pending
        try:
            shape = compile_annotation(annotation, site.namespace())
        except Mismatch as problem:
            raise ConfigError(
                f"cannot restore {self._subject} as {self._annotation}: {problem}."
            ) from problem.__cause__
        except RecursionError:  # a generic type that expands without end
            shape = ANY
        self._shape, self._pending = shape if shape.restores else ANY, None

    def encode(self, value: Any) -> Any:
        """Return a value as JSON data that shares no mutable part with it.

        Raises:
            ConfigError: The value has no JSON form, or would not be restored from it.
        """
        self.check()
        try:
            data = json.loads(self._serialize(value))
        except (TypeError, ValueError, RecursionError):
            pass
        else:
            if self._shape is not ANY:
                self._check_json(value, data)
            return data
        try:
            return self._encode_typed(value)
        except Mismatch as problem:
            raise self._refusal(problem) from problem.__cause__
        except RecursionError:
            raise self._refusal(f"it is not JSON-serializable, because {_TOO_DEEP}") from None

    def decode(self, data: Any, *, strict: bool = False) -> Any:
        """Return the value that JSON data stands for.

        Raises:
            ValidationError: The data does not fit the annotation. With `strict`, that includes an unknown field.
        """
        self.check()
        if self._left_behind is not None:
            self._warn(
                f"{self._subject} is returned as JSON, because the class {self._left_behind} cannot be pickled. "
                "Define it at the top level of a module."
            )
        try:
            value = _LOADER.load(self._shape, data, "$")
        except (Mismatch, RecursionError) as problem:
            if self._annotation_is_wrong:
                return data
            raise ValidationError(
                f"failed to restore {self._subject} as {self._annotation}: {problem}. "
                "Correct the annotation or the code that produced the value."
            ) from problem.__cause__
        if dropped := find_dropped(value, data, self._shape):
            if strict:
                kind, key = min(dropped)
                raise ValidationError(
                    f"failed to restore {self._subject} as {self._annotation}: {kind} lacks the field {key!r:.80}. "
                    'Deploy the code that reads it, or use a pydantic model with extra="ignore" to drop it.'
                )
            report_dropped(dropped)
        return value

    def _serialize(self, data: Any) -> bytes:
        return serialize(data, allows_lone_surrogates=self._allows_lone_surrogates)

    def _encode_typed(self, value: Any) -> Any:
        # A worker may restore an input from an annotation that the producer does not know.
        lossless = self._shape is not ANY or self._role == "input"
        encoder = Encoder(lossless, self._allows_lone_surrogates)
        data = encoder.encode(value, "$")
        try:
            self._serialize(data)
        except ValueError as error:  # an integer with too many digits
            raise Mismatch(f"it is not JSON-serializable ({error})") from None
        untyped = encoder.typed if self._shape is ANY else self._compare(value, self._restore(data))
        self._report_untyped(untyped)
        return data

    def _check_json(self, value: Any, data: Any) -> None:
        """Check a value that is already JSON. A program that returns one against its annotation keeps working."""
        try:
            restored = self._restore(data)
        except Mismatch as problem:
            if self._role == "input":
                raise self._refusal(problem) from problem.__cause__
            self._annotation_is_wrong = True
            self._warn(f"{self._subject} is stored as JSON, but other processes will fail to restore it: {problem}.")
            return
        try:
            self._compare(value, restored)
        except Mismatch as problem:
            self._warn(f"{self._subject} changes on its way through JSON: {problem}.")

    def _restore(self, data: Any) -> Any:
        try:
            # A constructor may modify the lists and dicts that it receives.
            return _LOADER.load(self._shape, json.loads(self._serialize(data)), "$")
        except Mismatch as problem:
            remedy = f"Correct the value or the annotation {self._annotation}"
            raise Mismatch(f"{problem}. {remedy}") from problem.__cause__

    def _compare(self, value: Any, restored: Any) -> tuple[str, type] | None:
        comparison = Comparison()
        comparison.check(value, restored, self._shape, "$")
        return comparison.untyped

    def _report_untyped(self, untyped: tuple[str, type] | None) -> None:
        if untyped is not None:
            path, kind = untyped
            receivers = "Callers get" if self._role == "result" else "The handler gets"
            self._warn(
                f"{self._subject} has a value of type {kind.__name__} at {path}, which no annotation names. "
                f"{receivers} its JSON form until you annotate it with {kind.__name__}, "
                "imported outside TYPE_CHECKING."
            )

    def _warn(self, message: str) -> None:
        with _warning_lock:
            warned, self._warned = self._warned, True
        if not warned:
            try:
                warnings.warn(message, stacklevel=1)  # the caller's frames may be in another thread
            except UserWarning:  # a filter turned it into an error, which must not discard finished work
                if self._role == "input":
                    raise
                logging.getLogger("runstate").warning(message)

    def _refusal(self, problem: object) -> ConfigError:
        return ConfigError(f"failed to {'store' if self._role == 'result' else 'send'} {self._subject}: {problem}.")

    def __getstate__(self) -> dict[str, Any]:
        self.check()
        kinds = (
            kind for shape in self._shape.walk() for kind in (shape.kind, *map(type, getattr(shape, "values", ())))
        )
        local = next((kind for kind in kinds if not _is_importable(kind)), None)
        if local is None:
            return vars(self)
        return {**vars(self), "_shape": ANY, "_warned": False, "_left_behind": local.__name__}


def result_codec(function: Callable[..., Any], *, allows_lone_surrogates: bool = False) -> Codec:
    """Return the codec for a function's results. The cluster rejects lone surrogates, except in a history's bodies."""
    return Codec("result", function, result_annotation(function), allows_lone_surrogates=allows_lone_surrogates)


def input_codec(handler: Callable[..., Any]) -> Codec:
    """Return the codec for a handler's inputs. Raises ConfigError unless it can be called with one argument."""
    return Codec("input", handler, input_annotation(handler))


def _is_importable(kind: type) -> bool:
    found: Any = sys.modules.get(kind.__module__)
    for name in kind.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is kind or kind is type(None)


def _describe(annotation: Any) -> str:
    is_class = isinstance(annotation, type) and not hasattr(annotation, "__origin__")
    return annotation.__name__ if is_class else str(annotation).replace("typing.", "")


PLAIN = Codec("input", None, MISSING)
"""For a queue without a handler: encodes typed values, restores nothing and never warns."""

EVENT_DATA = Codec("input", None, MISSING, "data of the event")
MESSAGE_DATA = Codec("input", None, MISSING, "data of the message")
QUESTION_DATA = Codec("input", None, MISSING, "question")
