"""Convert a function's results or a handler's inputs to JSON, and restore them from its annotations.

    value ── encoding ──> JSON ── shapes ──> value
                                     ^
    function ── signatures ── annotations

`encode` also restores the value and compares the two, so a value that would come back changed is never stored. A
step's result is private to its history, so `tags` record the differences instead.
"""

from __future__ import annotations

import json
import logging
import sys
import threading
import warnings
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Any, Literal

from runstate._core.values import tags
from runstate._core.values.annotations import compile_annotation
from runstate._core.values.comparison import Comparison, is_identical
from runstate._core.values.dropped import find_dropped, report_dropped
from runstate._core.values.encoding import LOADER, Encoder, serialize
from runstate._core.values.models import is_model
from runstate._core.values.shapes import ANY, Mismatch, Shape, resolve
from runstate._core.values.signatures import MISSING, Site, function_name, input_annotation, result_annotation
from runstate.errors import ConfigError, ValidationError

_TOO_DEEP = "it contains itself or is nested too deeply. Remove the cycle or flatten it"
_TAGS = "python"  # this SDK's entry in the `types` of a record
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
        is_step: bool = False,
    ) -> None:
        """`noun` replaces the role in messages about values that belong to no function."""
        self._role = role
        self._is_step = is_step
        self._has_function = function is not None
        self._may_omit_unset = not noun  # nothing restores a message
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
        """Return a value as JSON data that shares no mutable part with it. For a step, that may be `Tagged`.

        Raises:
            ConfigError: The value has no JSON form, or would not be restored from it.
        """
        return self.forms(value)[0]

    def forms(self, value: Any, *, accepts_losses: bool = False) -> tuple[Any, Any]:
        """Return the result of `encode`, and the JSON data with all unset fields, from which a job's key is computed.

        `accepts_losses` turns the refusal of a loss that `Comparison` only notes into a warning.
        """
        self.check()
        try:
            try:
                data = json.loads(self._serialize(value))
            except (TypeError, ValueError, RecursionError):
                data = MISSING
            if data is MISSING:
                return self._encode_typed(value, accepts_losses)
            return self._check_json(value, data, accepts_losses), data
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
        data, types = tags.split(data)
        try:
            value = LOADER.load(self._shape, data, "$")
            dropped = find_dropped(value, data, self._shape)
            value = tags.apply((types or {}).get(_TAGS), value)
        except (Mismatch, RecursionError) as problem:
            if self._annotation_is_wrong:
                return data
            raise ValidationError(
                f"failed to restore {self._subject} as {self._annotation}: {problem}. "
                "Correct the annotation or the code that produced the value."
            ) from problem.__cause__
        if dropped:
            if strict:
                kind, key = min(dropped)
                raise ValidationError(
                    f"failed to restore {self._subject} as {self._annotation}: {kind} lacks the field {key!r:.80}. "
                    'Deploy the code that reads it, or use a pydantic model with extra="ignore" to drop it.'
                )
            report_dropped(dropped)
        return value

    def _serialize(self, data: Any) -> bytes:
        """The cluster rejects lone surrogates, except in a history's bodies."""
        return serialize(data, allows_lone_surrogates=self._is_step)

    def _encode_typed(self, value: Any, accepts_losses: bool) -> tuple[Any, Any]:
        # A worker may restore an input from an annotation that the producer does not know.
        lossless = (self._shape is not ANY or self._role == "input") and not self._is_step
        encoder = Encoder(lossless, allows_lone_surrogates=self._is_step, is_tagged=self._is_step)
        whole = encoder.encode(value, "$")
        try:
            self._serialize(whole)
        except ValueError as error:  # an integer with too many digits
            raise Mismatch(f"it is not JSON-serializable ({error})") from None
        comparison = Comparison()
        # A receiver without an annotation cannot fill in defaults, and a step has tags for its unset fields.
        omits_unset = self._shape is not ANY if self._has_function else self._may_omit_unset
        if encoder.has_unset and omits_unset and not self._is_step:
            data = self._without_unset(value, whole, comparison)
        else:
            data = self._compare_typed(value, whole, encoder, comparison)
        self._report_loss(comparison, accepts_losses)
        self._report_untyped(comparison.untyped if self._is_step or self._shape is not ANY else encoder.typed)
        return data, whole

    def _without_unset(self, value: Any, whole: Any, comparison: Comparison) -> Any:
        """Return the JSON data from which unset fields come back unset, or `whole` if the receiver needs them."""
        encoder = Encoder(lossless=True, allows_lone_surrogates=False, omits_unset=True)
        try:
            data = self._compare_typed(value, encoder.encode(value, "$"), encoder, comparison)
        except Mismatch as problem:
            self._compare_typed(value, whole, Encoder(lossless=True), comparison)
            comparison.lost = f"its unset fields would arrive as set, so set them. Without them, {problem}"
            return whole
        return whole if comparison.untyped is not None and is_model(comparison.untyped[1]) else data

    def _compare_typed(self, value: Any, data: Any, encoder: Encoder, comparison: Comparison) -> Any:
        """Like `_compare`, for the data that an encoder has written."""
        if not self._has_function:
            return data
        is_checked = encoder.identical is value and resolve(self._shape).kind is type(value)
        if is_checked and not (self._is_step and encoder.has_unset):
            return data
        return self._compare(value, data, self._restore(data), comparison, has_unset=encoder.has_unset)

    def _check_json(self, value: Any, data: Any, accepts_losses: bool) -> Any:
        """Check a value that is already JSON. A program that returns one against its annotation keeps working."""
        if not self._has_function or (self._shape is ANY and not self._is_step and value == data):
            return data
        try:
            restored = self._restore(data)
        except Mismatch as problem:
            if self._role == "input":
                raise
            self._annotation_is_wrong = True
            self._warn(f"{self._subject} is stored as JSON, but other processes will fail to restore it: {problem}.")
            return data
        comparison = Comparison()
        try:
            data = self._compare(value, data, restored, comparison)
        except Mismatch as problem:
            self._warn(f"{self._subject} changes on its way through JSON: {problem}.")
        except RecursionError:  # `json` accepts deeper values than a comparison
            pass
        self._report_loss(comparison, accepts_losses)
        return data

    def _restore(self, data: Any) -> Any:
        if self._shape is ANY:
            return data
        try:
            # A constructor may modify the lists and dicts that it receives.
            return LOADER.load(self._shape, json.loads(self._serialize(data)), "$")
        except Mismatch as problem:
            remedy = f"Correct the value or the annotation {self._annotation}"
            raise Mismatch(f"{problem}. {remedy}") from problem.__cause__

    def _compare(self, value: Any, data: Any, restored: Any, comparison: Comparison, has_unset: bool = False) -> Any:
        """Compare a value with the one that `data` stands for, and return `data` with any tags. Raises Mismatch."""
        is_same = is_identical(value, restored)
        if self._is_step and (has_unset or not is_same) and (node := tags.describe(value, restored)):
            restored = tags.apply(node, restored)
            data = tags.Tagged(data, {_TAGS: node})
        if not is_same:
            with suppress(Mismatch) if self._shape is ANY else nullcontext():  # nothing has promised a type
                comparison.check(value, restored, self._shape, "$")
        return data

    def _report_loss(self, comparison: Comparison, accepts_losses: bool) -> None:
        """Refuse an input, which has had no effect yet. Discard a result only if a lookup in it would go wrong."""
        if loss := comparison.changed or comparison.lost:
            if not accepts_losses and (comparison.changed or self._role == "input"):
                raise Mismatch(loss)
            self._warn(f"{self._subject} changes on its way through JSON: {loss}.")

    def _report_untyped(self, untyped: tuple[str, type] | None) -> None:
        if untyped is not None:
            path, kind = untyped
            receivers = "Callers get" if self._role == "result" else "The handler gets"
            self._warn(
                f"{self._subject} has a value of type {kind.__name__} at {path}, which no annotation names. "
                f"{receivers} its JSON form until you annotate it with {kind.__name__}."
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


def result_codec(function: Callable[..., Any], *, is_step: bool = False) -> Codec:
    """Return the codec for a function's results."""
    return Codec("result", function, result_annotation(function), is_step=is_step)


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
