"""A loopback provider, an in-memory server, and the recipes of `frameworks.md` and `reference/llm.md`.

The tests import the frameworks inside their bodies: that takes seconds, which every worker would spend on collection.
"""

import asyncio
import sys
from functools import wraps
from types import ModuleType

import httpx
import httpx2
import pytest

from chaos.testbed.llm_provider import Provider
from ops.docgen.pages import DOCS
from runstate.llm import Meter
from runstate.testing import server
from tests.integration.support.doc_examples import sections
from tests.quiet import MOCK_HOST, assert_quiet


def blocks_of(page):
    return {title: blocks for title, blocks in sections((DOCS / page).read_text(encoding="utf-8")) if blocks}


GUIDE = blocks_of("frameworks.md")
BLOCKS = GUIDE | blocks_of("reference/llm.md")


@pytest.fixture
def memory():
    with server() as made:
        yield made


@pytest.fixture
def provider_class():
    return Provider


@pytest.fixture(autouse=True)
def provider(provider_class, memory, monkeypatch):
    with provider_class() as made:
        environ = {
            "OPENAI_BASE_URL": f"{made.url}/v1",
            "OPENAI_API_KEY": "test",
            "ANTHROPIC_BASE_URL": made.url,
            "ANTHROPIC_API_KEY": "test",
            "OPENAI_AGENTS_DISABLE_TRACING": "true",
            "LANGSMITH_TRACING": "false",
            "LANGSMITH_TRACING_V2": "false",
            "LANGCHAIN_TRACING_V2": "false",
            "OTEL_SDK_DISABLED": "true",
            "no_proxy": "*",
        }
        for name, value in environ.items():
            monkeypatch.setenv(name, value)
        yield made


@pytest.fixture(autouse=True)
def loop(provider):
    """The thread's event loop, which the frameworks' `run_sync` methods use too."""
    with asyncio.Runner() as runner:
        yield runner.get_loop()


@pytest.fixture
def warns(caplog):
    """The patterns of the warnings that the test's recipe may log in this process. A test can add to them."""
    yield (expected := [MOCK_HOST])
    records = [record for phase in ("setup", "call") for record in caplog.get_records(phase)]
    assert_quiet("".join(f"{record.name}: {record.getMessage()}\n" for record in records), *expected)


@pytest.fixture
def load(loop, monkeypatch, warns):
    """Return a function that runs the blocks of some sections as one module. Its HTTP clients are closed afterwards."""
    clients = []

    def recording(initialize):
        @wraps(initialize)
        def record(client, *args, **options):
            initialize(client, *args, **options)
            clients.append(client)

        return record

    for kind in (httpx.Client, httpx.AsyncClient, httpx2.Client, httpx2.AsyncClient):
        monkeypatch.setattr(kind, "__init__", recording(kind.__init__))

    def run(*titles):
        module = ModuleType("recipe")
        monkeypatch.setitem(sys.modules, "recipe", module)
        for title in titles:
            (block,) = (each for each in BLOCKS[title] if each.language == "python")
            exec(block.text, vars(module))
        return module

    yield run
    Meter("openai").uninstrument()
    # These two frameworks would pass their closed clients on to the next test.
    if shared := sys.modules.get("langchain_openai.chat_models._client_utils"):
        shared._cached_sync_httpx_client.cache_clear()
    if shared := sys.modules.get("agents.models.openai_provider"):
        shared._http_client = None
    for client in clients:
        if hasattr(client, "aclose"):
            loop.run_until_complete(client.aclose())
        else:
            client.close()
