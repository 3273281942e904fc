"""The run overview: bounded pages of the current holders and waiters of a run tree."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any

import pytest

from runstate_statemachine import machine
from runstate_statemachine.diagnostics.holders import SECTIONS
from runstate_statemachine.primitives.claims.state import CLAIMS
from runstate_statemachine.primitives.once.state import ONCE
from runstate_statemachine.store.pagination import encode_cursor
from tests.statemachine.support.driver import Driver


class Tree:
    """A driver with a run; children, claims, once keys, units and waiters are added to it."""

    def __init__(self) -> None:
        self.driver = Driver(reload_every=50)
        self.root = self.child(None)
        self.pool = str(self.driver.do("permits.create", name="gpus", units=1_000)["id"])
        self.full = str(self.driver.do("permits.create", name="full", units=1)["id"])
        self.units(self.child(None), pool=self.full)

    def child(self, parent: str | None, **more: Any) -> str:
        given = {} if parent is None else {"parent_id": parent}
        return str(self.driver.do("scopes.create", **given, **more)["id"])

    def claim(self, run: str, key: str, holder: str = "ann", **more: Any) -> Any:
        given = {"key": key, "scope_id": run, "holder": holder, "holder_session": "s", **more}
        return self.driver.do("claims.acquire", **given)

    def once(self, run: str, key: str, holder: str = "ann") -> Any:
        return self.driver.do("once.acquire", scope_id=run, key=key, holder=holder, holder_session="s")

    def units(self, run: str, holder: str = "ann", pool: str = "") -> Any:
        given = {"permit_id": pool or self.pool, "scope_id": run, "holder": holder, "holder_session": "s"}
        return self.driver.do("permits.acquire", **given)

    def look(self, run: str = "", **arguments: Any) -> Any:
        return self.driver.ask("ops.run", scope_id=run or self.root, **arguments).body

    def held(self, run: str = "") -> dict[str, list[str]]:
        return {worker["holder"]: worker["keys"] for worker in self.look(run)["workers"]}

    def pages(self, limit: int) -> list[Any]:
        found = [self.look(limit=limit)]
        while found[-1]["nextCursor"] is not None:
            found.append(self.look(limit=limit, cursor=found[-1]["nextCursor"]))
            assert len(found) < 1_000
        return found


@pytest.fixture
def tree() -> Tree:
    return Tree()


# ---------------------------------------------------------------------- contents


def test_reports_a_workers_earliest_lease_expiry(tree: Tree) -> None:
    long = tree.claim(tree.root, "a", lease_seconds=3_600)
    short = tree.claim(tree.root, "b", lease_seconds=7)
    (worker,) = tree.look()["workers"]
    assert worker["earliestLeaseExpiry"] == short["leaseExpiresAt"] != long["leaseExpiresAt"]


def test_each_hold_counts_once(tree: Tree) -> None:
    child = tree.child(tree.root)
    for run in (tree.root, child):
        tree.claim(run, "k")
        tree.once(run, "k")
        tree.units(run)
        tree.units(run, "bob")
    assert tree.held() == {"ann": ["k", "k", "gpus"] * 2, "bob": ["gpus"] * 2}
    assert tree.held(child) == {"ann": ["k", "k", "gpus"], "bob": ["gpus"]}


def test_lists_every_kind_of_lease_of_a_worker(tree: Tree) -> None:
    claim, grant = tree.claim(tree.root, "a", lease_seconds=60), tree.units(tree.root)
    tree.once(tree.root, "b")
    box = tree.driver.do("mailboxes.create", name="jobs")["id"]
    task = tree.driver.do("tasks.submit", scope_id=tree.root, mailbox_id=box, task_key="t", input=1)
    tree.driver.do("tasks.admit", scope_id=tree.root, mailbox_id=box, holder="ann", holder_session="s")
    (worker,) = tree.look()["workers"]
    told = [(one["kind"], one["id"], one["name"], one["generation"], one["leaseSeconds"]) for one in worker["holds"]]
    assert told == [
        ("claim", claim["claimId"], "a", 1, 60),
        ("once", "b", "b", 1, 30),
        ("permit", grant["grantId"], "gpus", 1, 30),
        ("task", task["taskId"], "t", 1, 30),
    ]
    assert (worker["holds"][2]["units"], worker["holds"][3]["attempt"]) == (1, 1)
    holders = tree.driver.ask("ops.holders").body["holders"]
    assert worker["holds"] == [one for one in holders[0]["holds"] if one["scopeId"] == tree.root]


def test_omits_released_leases(tree: Tree) -> None:
    claim, once, grant = tree.claim(tree.root, "a"), tree.once(tree.root, "b"), tree.units(tree.root)
    tree.driver.do("claims.release", key="a", token=claim["token"])
    failed = {"scope_id": tree.root, "key": "b", "token": once["token"], "error": "e", "max_attempts": 2}
    tree.driver.do("once.fail", **failed)
    tree.driver.do("grants.release", grant_id=grant["grantId"], token=grant["token"])
    assert tree.held() == {}


def test_omits_expired_leases_before_the_sweep(tree: Tree, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "SWEPT_MAX", 0)
    for add in (tree.claim, tree.once):
        add(tree.root, "k")
    tree.units(tree.root)
    tree.driver.apply(advance_ms=29_999)
    assert tree.held() == {"ann": ["k", "k", "gpus"]}
    tree.driver.apply(advance_ms=1)
    assert tree.held() == {}
    store = tree.driver.first.store
    states = {record.state for table in (CLAIMS, ONCE) for record in store.rows(table).all()}
    assert states == {"HELD"}, "test setup: it must not be swept yet"


def test_a_run_of_another_space_is_not_found(tree: Tree) -> None:
    other = tree.driver.new_space("other")
    actor = tree.driver.key("stranger", "read", space=other)
    assert tree.driver.ask("ops.run", scope_id=tree.root, space=other, actor=actor).code == "NOT_FOUND"
    assert tree.driver.ask("ops.run", scope_id="scp_unheard").code == "NOT_FOUND"


def test_omits_descendant_runs_that_ended_on_their_own(tree: Tree) -> None:
    ended, active = tree.child(tree.root), tree.child(tree.root)
    below = tree.child(ended)
    for run, key in ((ended, "ended"), (active, "active"), (below, "below")):
        tree.claim(run, key, lease_seconds=600)
    tree.driver.do("scopes.complete", scope_id=ended)
    assert tree.held() == {"ann": ["active"]}
    assert tree.held(ended) == {"ann": ["ended", "below"]}
    tree.driver.do("scopes.cancel", scope_id=tree.root)
    assert tree.held() == {"ann": ["active"]}
    assert tree.look()["run"]["effective"] == "CANCELLED"


# ---------------------------------------------------------------------- pages


def grown(seed: int) -> tuple[Tree, Counter[str]]:
    """Build a tree of several levels, and return it with its held resources."""
    random, tree, held = Random(seed), Tree(), Counter[str]()
    runs = [tree.root]
    for number in range(25):
        deadline = {"deadline": "2030-01-01T00:00:00Z"} if number % 3 == 0 else {}
        runs.append(tree.child(random.choice(runs), **deadline))
    for number in range(60):
        run, holder = random.choice(runs), random.choice("abc")
        match random.randrange(4):
            case 0:
                tree.claim(run, f"c{number}", holder)
                held[f"{holder} c{number}"] += 1
            case 1:
                tree.once(run, f"o{number}" * 50, holder)
                held[f"{holder} " + f"o{number}" * 50] += 1
            case 2:
                tree.units(run, holder)
                held[f"{holder} gpus"] += 1
            case _:
                given = {"permit_id": tree.full, "scope_id": run, "holder": holder, "units": 1}
                tree.driver.do("permits.wait", **given)
                held[f"{holder} waits"] += 1
    return tree, held


def told(pages: list[Any]) -> Counter[str]:
    found = Counter[str]()
    for page in pages:
        found.update(f"{worker['holder']} {key}" for worker in page["workers"] for key in worker["keys"])
        found.update(f"{row['holder']} waits" for row in page["waiting"])
    return found


@pytest.mark.parametrize("limit", [1, 2, 7, 50, 10_000])
def test_pages_list_every_item_once(limit: int) -> None:
    tree, held = grown(limit)
    pages = tree.pages(limit)
    assert told(pages) == held
    assert (len(pages) == 1) is (limit == 10_000)
    for page in pages:
        rows = sum(len(worker["keys"]) for worker in page["workers"]) + len(page["waiting"])
        assert rows <= limit
        assert page["run"]["id"] == tree.root


def test_cursor_survives_a_released_lease_and_an_ended_run(tree: Tree) -> None:
    """A page resumes after the last item scanned, even if that item is gone or its run has ended."""
    first, second = tree.child(tree.root), tree.child(tree.root)
    gone = tree.claim(first, "a")
    tree.claim(first, "b")
    tree.claim(second, "c")
    cursor = tree.look(limit=2)["nextCursor"]  # the run itself, and its first child's first claim
    tree.driver.do("claims.release", key="a", token=gone["token"])
    assert told([tree.look(cursor=cursor)]) == Counter({"ann b": 1, "ann c": 1})
    tree.driver.do("scopes.complete", scope_id=first)
    assert told([tree.look(cursor=cursor)]) == Counter({"ann b": 1, "ann c": 1})


def test_empty_runs_count_toward_the_page_limit(tree: Tree) -> None:
    """Empty runs also count toward the scan limit, so a wide tree costs no more than a full one."""
    for _ in range(30):
        tree.child(tree.root)
    tree.claim(tree.child(tree.root), "last")
    pages = tree.pages(10)
    assert [len(page["workers"]) for page in pages] == [0, 0, 0, 1]


@pytest.mark.parametrize(
    "position",
    [
        ("scp_unheard", 0, "x"),
        ("$root", 0, 1),
        ("$root", 3, "x"),
        ("$root", len(SECTIONS) + 1, 0),
        ("$root", -1, "x"),
        ("$root", len(SECTIONS), "x"),
        ("$root", 0),
        ("$root", 0, "x", 1),
        ("$other", 0, "x"),
        (1, 0, "x"),
        ("$root", "0", "x"),
        "x",
        7,
    ],
)
def test_invalid_cursor_is_rejected(tree: Tree, position: Any) -> None:
    tree.claim(tree.root, "k")
    known = {"$root": tree.root, "$other": tree.child(None)}
    if isinstance(position, tuple):
        position = tuple(known.get(part, part) if isinstance(part, str) else part for part in position)
    refused = tree.driver.ask("ops.run", scope_id=tree.root, cursor=encode_cursor(position))
    assert refused.code == "VALIDATION_FAILED"
    assert refused.message.startswith("cursor: ")


@pytest.mark.parametrize("limit", [0, 10_001, -1, 2**70, True, "1", 1.5])
def test_out_of_range_limit_is_rejected_by_name(tree: Tree, limit: object) -> None:
    refused = tree.driver.ask("ops.run", scope_id=tree.root, limit=limit)
    assert refused.code == "VALIDATION_FAILED"
    assert "limit" in refused.message
