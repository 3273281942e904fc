"""Any state that the models, the golden scripts or random requests reach survives export and import.

Half of the moves start by lowering every limit, half name every group, and half are interrupted. `MOVE_SEEDS=100` runs
more seeds, and all golden scripts.
"""

import asyncio
import os
import traceback
from contextlib import suppress
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from hypothesis import settings
from hypothesis.stateful import run_state_machine_as_test
from msgspec.structs import replace

from runstate_api.cli.client.http import RetryingClient
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.export import line_importer
from runstate_api.cli.export.exporter import export, lines
from runstate_api.cli.export.importer import Importer
from runstate_cluster.backup.create import back_up_machine
from runstate_statemachine.primitives.groups.state import GROUPS
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.timers.state import TIMERS
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL
from runstate_statemachine.tenancy.spaces import SPACES
from tests.api.cli.export.promised import Promised
from tests.api.cli.export.test_exporter import Interrupted
from tests.api.support.replica import LocalReplica
from tests.api.support.server import OPERATOR_KEY, serving
from tests.statemachine.invariants.test_properties import Chaos, unshrunk
from tests.statemachine.models.test_budgets_model import BudgetsModel
from tests.statemachine.models.test_groups_model import GroupsModel
from tests.statemachine.models.test_limit_changes_model import LimitChangesModel
from tests.statemachine.models.test_messages_model import MessagesModel
from tests.statemachine.models.test_once_model import OnceModel
from tests.statemachine.models.test_recurring_timers_model import RecurringTimersModel
from tests.statemachine.models.test_tasks_model import Chance
from tests.statemachine.models.test_timers_model import TimersModel
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.script import Script
from tests.statemachine.test_scripts import SCRIPTS

SEEDS = int(os.environ.get("MOVE_SEEDS", "0"))
MODELS = [BudgetsModel, GroupsModel, LimitChangesModel, MessagesModel, OnceModel, RecurringTimersModel, TimersModel]
USUAL_SCRIPTS = (
    "deletion",
    "messages_dead",
    "once_fingerprints",
    "tasks_retry_groups",
    "timers_every",
    "timers_named",
    "groups_named",
    "groups_owners",
    "tasks_causes",
    "tasks_reopen",
    "partitions",
    "schedules",
)
STOPPED_CLOCK = SimpleNamespace(monotonic=lambda: 0.0)  # like the replica's; the importer has no reason to sleep
LOWEST = {"maxRecords": 1, "maxBytes": 1, "maxHoldSeconds": 1, "maxLapses": 1, "eventCount": 1}


def lower_limits(driver):
    actor = driver.key("lowering", "read", "resource_config")
    for family, field, change, lowest in (
        ("mailboxes", "mailbox_id", "change", {"backlog_limit": 1, "max_attempts": 1, "dead_letter": False}),
        ("permits", "permit_id", "resize", {"units": 1}),
        ("allowances", "allowance_id", "change", {"units_limit": 1}),
    ):
        for row in driver.ask(f"{family}.list", actor=actor)[family]:
            driver.do(f"{family}.{change}", actor=actor, **{field: row["id"]}, **lowest)
    assert driver.do("spaces.change", space_id=driver.space, settings=LOWEST).status == 200


def name_groups(driver):
    for group in list(driver.first.store.rows(GROUPS).all()):
        if group.parent_id and not group.name and group.space == driver.space:
            driver.write(GROUPS, replace(group, name=group.id))


async def import_(file, replica, random, interruptions):
    """Import the file. An interruption comes after a response, and lasts until leases and idempotency keys expire."""
    call = RetryingClient.call

    def interrupted(*arguments):
        nonlocal interruptions
        response = call(*arguments)
        if interruptions and not random.randrange(12):
            interruptions -= 1
            raise Interrupted
        return response

    async with serving(replica) as api:
        while True:
            with (
                patch.object(RetryingClient, "call", interrupted),
                patch.object(line_importer, "time", STOPPED_CLOCK),
                suppress(Interrupted),
            ):
                return await asyncio.to_thread(Importer(Connection((api.url,), OPERATOR_KEY), file).run)
            replica.clocks.lease_ms += 1_000_000


def check_move(driver, random):
    space = driver.first.store.rows(SPACES).get(driver.space)
    if space is None or space.deleted:
        return
    if random.randrange(2) and not space.suspended:
        lower_limits(driver)
    if driver.first.feature_level >= 3 and random.randrange(2):
        name_groups(driver)
    source, interruptions = driver.first, random.choice([0, 6])
    replica = LocalReplica()
    replica.clocks.wall_ms = source.wall_now_ms
    with TemporaryDirectory() as folder:
        backup, file = Path(folder, "backup"), Path(folder, "export")
        backup.write_bytes(b"".join(back_up_machine(source, "n1")))
        export(driver.space, str(file), str(backup), None)
        moved = asyncio.run(import_(file, replica, random, interruptions))
    assert not replica.defects
    old, new = Promised(source, driver.space), Promised(replica.machine, moved)
    expected, found = old.contents(), new.contents()
    for part in expected:
        assert found[part] == expected[part], part
    assert new.earlier_settings() >= old.earlier_settings()
    assert new.schedule_times() >= old.schedule_times()
    if not interruptions:  # which shorten the delays
        assert new.queue_order() == old.queue_order()
        assert new.delays_ms() == pytest.approx(old.delays_ms(), abs=999)


@pytest.mark.parametrize("seed", range(SEEDS or 8))
def test_state_after_random_requests_survives_a_move(seed):
    random = Random(seed)
    level = random.choice([*range(1, FEATURE_LEVEL), FEATURE_LEVEL, FEATURE_LEVEL])
    chaos = Chaos(random, lambda reload_every: Driver(reload_every=1000, checked=False, feature_level=level))
    with chaos.driver.expecting_defects() as defects:
        for _ in range(150):
            chaos.entry()
    for defect in defects:  # below level 4, the retry of a group's job fails if its key was reused
        assert level < 4, defect
        assert "_link" in [frame.name for frame in traceback.extract_tb(defect.__traceback__)], defect
    for timer in list(chaos.driver.first.store.rows(TIMERS).all()):
        if timer.recurrence and timer.recurrence.cron:  # a node checks these fields, but the generator bypasses it
            valid = replace(timer.recurrence, cron="30 2 * * *", time_zone="Europe/Berlin")
            # A leader would have computed the next time. One that has passed since would fire at the import.
            after_ms = None if timer.after_ms is None else chaos.driver.first.wall_now_ms
            chaos.driver.write(TIMERS, replace(timer, recurrence=valid, after_ms=after_ms))
    check_move(chaos.driver, random)


@pytest.mark.parametrize("seed", range(SEEDS or 8))
def test_state_of_the_tasks_model_survives_a_move(seed):
    chance = Chance(seed)
    chance.model.driver.checked = False
    for _ in range(70):
        chance.step()
    check_move(chance.model.driver, chance.random)


@pytest.mark.parametrize("model", MODELS)
def test_state_of_a_model_survives_a_move(model):
    class Moved(model):
        def teardown(self):
            check_move(self.driver, Random(len(self.driver.log)))

    run_state_machine_as_test(Moved, settings=settings(unshrunk, max_examples=SEEDS or 3))


@pytest.mark.parametrize(
    "path", [one for one in SCRIPTS if SEEDS or one.stem in USUAL_SCRIPTS], ids=lambda one: one.stem
)
def test_state_after_a_golden_script_survives_a_move(path):
    script = Script(Driver(reload_every=1000, checked=False))
    script.run(path.read_text(encoding="utf-8"))
    check_move(script.driver, Random(path.stem))


def test_a_run_that_is_being_purged_is_left_out_whole(monkeypatch):
    driver = Driver(reload_every=1000, checked=False)
    run, queue = driver.do("runs.join", name="nightly")["id"], driver.do("mailboxes.create", name="q")["id"]
    group = driver.do(
        "groups.create", mailbox_id=queue, condition="ALL_TERMINAL", expected_members=9, parent_scope_id=run
    )
    worker = {"scope_id": group["scopeId"], "holder": "w", "holder_session": "w"}
    for key in range(9):
        driver.do("groups.submit", group_id=group["groupId"], task_key=str(key), input=key)
        taken = driver.do("messages.receive", mailbox_id=queue, **worker)
        driver.do("messages.nack", message_id=taken["message"]["id"], token=taken["token"], retry=False)

    def exported_tasks():
        return sum(line["type"] == "task" for line in lines(driver.first, driver.space, "cls_test", ""))

    assert exported_tasks() == 9
    monkeypatch.setattr(runs, "STEP_RECORDS", 2)
    gate = driver.first.store.rows(runs.RUNS)[group["scopeId"]]
    driver.write(runs.RUNS, replace(gate, forget_at_ms=driver.wall_ms + 1))
    driver.apply(advance_ms=1)
    assert 0 < len(driver.first.store.rows(MESSAGES)) < 9
    assert exported_tasks() == 0
    check_move(driver, Random(0))
