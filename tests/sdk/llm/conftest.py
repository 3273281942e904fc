"""Each test gets its own in-memory cluster, and an empty bill at the loopback provider."""

from decimal import Decimal

import pytest

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, eventually
from chaos.testbed.llm_provider import Provider
from runstate.llm import Meter
from runstate.llm.accounts import accounting
from runstate.testing import server


class Cluster:
    """Creates meters named "llm", and reads their resources."""

    def __init__(self, memory):
        self.server = memory
        self.rs = memory.client()
        self.scope = memory.client().scopes.create()

    def meter(self, **options):
        return Meter("llm", **{"budget": "5", "runstate": self.rs, **options})

    def quota(self, option):
        return self.scope.quota(f"llm:{option}").status()

    def money(self, name="llm"):
        """Return the amounts spent and reserved."""
        status = self.scope.budget(name).status()
        return Decimal(status["spent"]), Decimal(status["reserved"])

    def settled(self):
        """Wait until nothing is reserved, and return the amount spent."""
        eventually(lambda: not self.money()[1], within_seconds=BEFORE_EXPIRY_SECONDS, what="the settlement")
        return self.money()[0]


@pytest.fixture
def cluster():
    with server() as memory:
        yield Cluster(memory)


@pytest.fixture(scope="module")
def running_provider():
    with Provider() as running:
        yield running


@pytest.fixture
def provider(running_provider, monkeypatch):
    for scheme in ("http", "https", "all", "no"):
        monkeypatch.delenv(f"{scheme}_proxy", raising=False)
        monkeypatch.delenv(f"{scheme}_proxy".upper(), raising=False)
    running_provider.reset()
    return running_provider


@pytest.fixture
def settlements(monkeypatch):
    """The fields of each settlement. A token bucket refills, so its status does not show them."""
    seen, settle = [], accounting.Hold.settle

    async def record(hold, fields):
        seen.append(fields)
        await settle(hold, fields)

    monkeypatch.setattr(accounting.Hold, "settle", record)
    return seen
