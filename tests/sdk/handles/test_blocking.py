"""A blocking handle looks like its async handle, but nothing takes its methods for async."""

import asyncio
import inspect
import pickle  # noqa: TID251
from typing import get_type_hints

from runstate import BlockingMailboxRef, BlockingTaskTicket, MailboxRef
from runstate._core.identity.fingerprints import digest_captured
from runstate.testing import Server


def test_method_has_the_signature_and_docstring_of_the_async_one_with_a_blocking_result() -> None:
    derived, original = BlockingMailboxRef.submit, MailboxRef.submit
    assert inspect.signature(derived).parameters == inspect.signature(original).parameters
    assert get_type_hints(derived) == get_type_hints(original) | {"return": BlockingTaskTicket}
    assert (derived.__qualname__, derived.__doc__) == ("BlockingMailboxRef.submit", original.__doc__)
    assert not inspect.iscoroutinefunction(inspect.unwrap(derived))


def test_method_adds_nothing_to_the_key_of_once() -> None:
    assert digest_captured(BlockingMailboxRef.submit) == ""


def test_handle_has_the_state_of_the_async_one_but_not_its_protocols(memory_server: Server) -> None:
    run = memory_server.client().scopes.create()
    copy = pickle.loads(pickle.dumps(run))
    assert (copy.id, repr(copy)) == (run.id, f"<BlockingScopeHandle {run.id}>")
    assert not hasattr(run.claim("report"), "__aenter__")


def test_method_blocks_in_an_event_loop_and_leaves_async_handles_async(memory_server: Server) -> None:
    async def main() -> None:
        run_id = memory_server.client().scopes.create().id
        status = asyncio.create_task(memory_server.async_client().scope(run_id).status())
        await asyncio.sleep(0)
        assert not status.done()
        assert (await status)["id"] == run_id

    asyncio.run(main())
