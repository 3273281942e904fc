"""The order in which modules are imported does not affect what the state machine does."""

import subprocess
import sys

import pytest

from chaos.harness.builds import ROOT

# Prints the sequence of changes, which shows a different hook order long before the digests do.
TRACE = """
import importlib, pathlib, sys
root = pathlib.Path("statemachine")
paths = sorted(root.glob("runstate_statemachine/**/[a-z]*.py"), reverse=sys.argv[1] == "reversed")
assert len(paths) > 50
for path in paths:
    importlib.import_module(".".join(path.relative_to(root).with_suffix("").parts))

from runstate_statemachine.store.tables import Store
from tests.statemachine.support.driver import Driver

commit = Store.commit
Store.commit = lambda store: (print([rows.table.name for rows, *_ in store.changes]), commit(store))[1]
driver = Driver(checked=False)
run = driver.do("runs.join", name="run")["id"]
mailbox = driver.do("mailboxes.declare", name="jobs")["id"]
group = driver.do("groups.create", parent_scope_id=run, mailbox_id=mailbox, condition="FIRST_ACCEPTED")["groupId"]
task = driver.do("groups.submit", group_id=group, task_key="a", input=1)["taskId"]
assert driver.do("tasks.join", task_id=task, scope_id=run, subscriber_id="s").status < 300
assert driver.do("tasks.cancel", task_id=task).status == 200
holder = {"scope_id": run, "holder": "h", "holder_session": "s"}
driver.do("claims.acquire", key="k", **holder)
driver.do("once.acquire", key="k", **holder)
restored = driver.do("cluster.restore", cluster_id="new", node_id="n1", incarnation=1, now_ms=0, members=["n1"])
assert restored["leases"] == 2
"""


@pytest.mark.slow
def test_changes_come_in_the_same_order_for_opposite_import_orders():
    forward, backward = (
        subprocess.check_output([sys.executable, "-c", TRACE, order], cwd=ROOT, text=True)
        for order in ("sorted", "reversed")
    )
    assert forward.splitlines() == backward.splitlines()
    assert "'subscription_clearings', 'group_members'" in forward, "the baseline's order of task-ended hooks"


IMPORT_EACH = """
import importlib, os, pathlib, msgspec
root = pathlib.Path("statemachine")
for path in sorted(root.glob("runstate_statemachine/**/*handlers.py")):
    name = ".".join(path.relative_to(root).with_suffix("").parts)
    if not os.fork():
        importlib.import_module(name)
        os._exit(0)
    print(name, os.wait()[1], flush=True)
"""


@pytest.mark.slow
def test_each_handlers_module_can_be_imported_first():
    lines = subprocess.check_output([sys.executable, "-c", IMPORT_EACH], cwd=ROOT, text=True).splitlines()
    assert {line.split()[1] for line in lines} == {"0"}, lines
