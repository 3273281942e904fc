"""The block of `runstate.use`, which keeps its run across a `yield`.

A generator has no context of its own. It runs in that of whoever resumes it, which may be another task or thread, or
another customer's block. So `sys.monitoring` reports when a generator with an open block yields and resumes, and the
SDK swaps the current run. Unlike a check at each call, that also covers the tasks that the generator starts.
"""

from __future__ import annotations

import dis
import inspect
import sys
from contextlib import suppress
from types import CodeType, FrameType
from typing import Any

from runstate._core.runtime import native
from runstate.errors import ConfigError
from runstate.runs.patches import install
from runstate.runs.run import USE, Run, Use, innermost_use

_ENTERING = ("__enter__", "__aenter__", "enter_context", "enter_async_context")
_TOOL_NAME = "runstate"
_TOOL_IDS = (4, 3, 5)  # debuggers, coverage tools and profilers expect the others to be free

_generators: dict[FrameType, _Generator] = {}  # those with an open block
_registering = native.Lock()


class UseBlock[T](Use[T]):
    """The block of `runstate.use`."""

    def __enter__(self) -> T:
        install()
        *managers, holder = _entering_frames(sys._getframe(1))
        _refuse_sync_dependency(managers, holder)
        self._generator = (_generators.get(holder) or _Generator(holder)) if _is_generator(holder) else None
        value = super().__enter__()
        if self._generator is not None:
            self._generator.enter(self)
        return value

    def _restore(self, kind: type[BaseException] | None) -> None:
        generator, self._generator = self._generator, None
        if generator is None:
            super()._restore(kind)
        else:
            generator.exit(self)


def _entering_frames(frame: FrameType) -> list[FrameType]:
    """Return the frames of the context managers that wrap a new block, followed by the frame that holds it."""
    caller = frame.f_back
    if caller is not None and (_is_entering(frame) or (_is_generator(frame) and _is_contextlib(caller))):
        return [frame, *_entering_frames(caller)]
    return [frame]


def _is_entering(frame: FrameType) -> bool:
    return frame.f_code.co_name in _ENTERING


def _is_contextlib(frame: FrameType) -> bool:
    return _is_entering(frame) and frame.f_globals.get("__name__") == "contextlib"


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))


# ---------------------------------------------------------------------- generators


class _Loan(Use[bool]):
    """A generator's run, in a consumer that has no `use` of its own. Fixtures and dependencies rely on that."""

    def __init__(self, run: Run) -> None:
        super().__init__(run, True)

    def end(self, current: Use[Any] | None) -> Use[Any] | None:
        """Return what remains of the consumer's `use`. Where the loan cannot be removed, lookups skip it."""
        self.has_exited = True
        token = vars(self).pop("_token")  # it refers to the context
        if current is self:
            with suppress(ValueError):  # the consumer has a copy of the context
                USE.reset(token)
                return self.outer
        self.exited_elsewhere = True
        return current


class _Generator:
    """A generator with open blocks. The context has its `use` while it runs, and otherwise that of its consumer."""

    def __init__(self, frame: FrameType) -> None:
        events = sys.monitoring.events
        sys.monitoring.set_local_events(_tool_id(), frame.f_code, events.PY_YIELD | events.PY_RESUME)
        self._frame = frame
        self._consumers_use = USE.get()
        self._suspended_use: Use[Any] | None = None
        self._new_blocks: list[Use[Any]] = []  # entered since the last `yield`
        self._loans: dict[Use[Any], _Loan | None] = {}  # of each open block

    def enter(self, block: Use[Any]) -> None:
        _generators[self._frame] = self
        self._new_blocks.append(block)
        self._loans[block] = None

    def suspend(self) -> None:
        self._suspended_use = USE.get()
        USE.set(self._consumers_use)
        if isinstance(innermost_use(), _Loan | None):
            for block in self._new_blocks:
                loan = self._loans[block] = _Loan(block.run)
                loan.__enter__()
        self._new_blocks.clear()

    def resume(self) -> None:
        if self._suspended_use is not None:  # otherwise it continues after an `await`
            self._consumers_use = USE.get()
            USE.set(self._suspended_use)
            self._suspended_use = None

    def exit(self, block: Use[Any]) -> None:
        self.resume()  # the consumer's `ExitStack` can end the block
        if block in self._new_blocks:
            self._new_blocks.remove(block)
        if (loan := self._loans.pop(block)) is not None:
            self._consumers_use = loan.end(self._consumers_use)
        if self._loans:
            USE.set(block.outer)
        else:
            USE.set(self._consumers_use)
            del _generators[self._frame]


def _on_yield(code: CodeType, offset: int, value: object) -> None:
    is_await = code.co_flags & inspect.CO_ASYNC_GENERATOR and type(value).__name__ != "async_generator_wrapped_value"
    if not is_await and (generator := _generators.get(sys._getframe(1))) is not None:
        generator.suspend()


def _on_resume(*_: object) -> None:
    if _generators and (generator := _generators.get(sys._getframe(1))) is not None:
        generator.resume()


def _tool_id() -> int:
    """Return the SDK's ID in `sys.monitoring`. The first call registers the callbacks."""
    monitoring = sys.monitoring
    with _registering:
        tools = {monitoring.get_tool(each): each for each in reversed(_TOOL_IDS)}
        if _TOOL_NAME in tools:
            return tools[_TOOL_NAME]
        if None not in tools:
            raise ConfigError(
                f"use: cannot follow a generator, because {list(tools)} have taken the tool IDs of `sys.monitoring`. "
                "Enter the block in the code that iterates over the generator."
            )
        tool = tools[None]
        monitoring.use_tool_id(tool, _TOOL_NAME)
        monitoring.register_callback(tool, monitoring.events.PY_YIELD, _on_yield)
        monitoring.register_callback(tool, monitoring.events.PY_RESUME, _on_resume)
        monitoring.register_callback(tool, monitoring.events.PY_THROW, _on_resume)
        monitoring.set_events(tool, monitoring.events.PY_THROW)  # Python 3.13 cannot limit this to one function
        return tool


# ---------------------------------------------------------------------- FastAPI's synchronous dependencies


def _refuse_sync_dependency(managers: list[FrameType], holder: FrameType) -> None:
    """Refuse a context manager that AnyIO enters in a thread. The code that it is meant for never sees that context."""
    if not (managers and holder.f_globals.get("__name__", "").startswith("anyio.")):
        return
    if all(_yields_in_block(frame) for frame in managers if _is_generator(frame)):
        raise ConfigError(
            "use: a synchronous FastAPI dependency cannot yield in this block, because the route runs in another "
            "context, and so in the default run. Define it with `async def`."
        )


def _yields_in_block(frame: FrameType) -> bool:
    """Return whether the `with` statement that a generator is entering has a `yield` in its body."""
    code: Any = dis.Bytecode(frame.f_code)

    def handlers_of(offset: int) -> list[int]:
        target = next((entry.target for entry in code.exception_entries if entry.start <= offset < entry.end), None)
        return [] if target is None else [target, *handlers_of(target)]

    later = [instruction for instruction in code if instruction.offset > frame.f_lasti]
    block = handlers_of(later[0].offset)[0]
    return any(each.opname == "YIELD_VALUE" and block in handlers_of(each.offset) for each in later)
