"""Write a release's archive, and resume or replay the jobs in one."""

import asyncio
import fnmatch
import io
import json
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections import deque
from contextlib import asynccontextmanager
from pathlib import Path

from chaos.harness import node_sdk
from chaos.harness.builds import ROOT, tree_environ
from runstate_api.testing.replica import NODE, Clocks
from runstate_api.testing.server import MemoryServer
from runstate_cluster.backup.create import back_up_machine
from runstate_cluster.backup.format import Reader
from runstate_statemachine.store.snapshot import Loader
from tests.sdk.durable.released.calls import model_calls

FOLDER = Path(__file__).parent
WORKERS = {
    "python-sync": [sys.executable, "program.py", "sync"],
    "python-async": [sys.executable, "program.py", "async"],
    "typescript": ["node", "program.mjs"],
}
# By folder. With its `__init__.py`, the directory would be a package, whose name is part of the `once` keys.
PROGRAMS = {"python": "[!_]*.py", "typescript": "*.mjs"}
PAYLOAD_STORE = "payloads"  # the folder that the programs name
DOWNTIME_MS = 3_600_000  # longer than the dead worker's leases
TIMEOUT_SECONDS = 180  # longer than the programs' own limit, whose error says what hangs


def releases():
    """Return the archives by name."""
    return {path.stem: path for path in sorted(FOLDER.glob("*.zip"))}


def copy_programs(folder):
    """Put the programs of the next release into a folder."""
    for language, pattern in PROGRAMS.items():
        for path in (FOLDER / language).glob(pattern):
            shutil.copy(path, folder)
    (folder / "calls.json").write_text(json.dumps(model_calls(), indent=1))


def find_same_program(folder):
    """Return the name of an archive whose program for either SDK equals that in a folder, or None."""
    for name, path in releases().items():
        with zipfile.ZipFile(path) as archive:
            for pattern in PROGRAMS.values():
                stored = {each: archive.read(each) for each in fnmatch.filter(archive.namelist(), pattern)}
                if stored == {each.name: each.read_bytes() for each in folder.glob(pattern)}:
                    return name
    return None


def record(folder, worker):
    """Park and export a worker's jobs with this tree's SDK and server, and check them. `folder` has the programs."""

    async def park():
        server = MemoryServer()
        space = {"RUNSTATE_SPACE_ID": server.space_id, "RUNSTATE_API_KEY": server.api_key}
        async with serving(server):
            report = await run(server, space, folder, worker, "park")
        (folder / f"{worker}.backup").write_bytes(b"".join(back_up_machine(server.replica.machine, NODE)))
        return {"space": space, "parked": report}

    stored = asyncio.run(park())
    with tempfile.TemporaryDirectory() as name:  # a later worker has the programs in another directory
        copy = shutil.copytree(folder, Path(name, "copy"), symlinks=True)
        resumed = resume(copy, worker, stored)
        stored["replayed"] = replay(copy, worker, sorted(each.name for each in copy.glob(f"{worker}.*.job")))
    failed = {name: each for name, each in resumed["results"].items() if str(each).startswith("failed")}
    assert not failed, f"these jobs have failed: {failed}"
    stored["resumed"] = {"results": resumed["results"], "effects": sorted(resumed["effects"])}
    check(stored, resumed)
    for file, replayed in stored["replayed"].items():
        assert replayed["result"] == outcome_of(folder / file), f"the replay of {file} has another result than its job"
    (folder / f"{worker}.json").write_text(json.dumps(stored, indent=1))


def pack(folder, archive):
    """Write the files of a folder to a new archive. Raises FileExistsError."""
    with zipfile.ZipFile(archive, "x", zipfile.ZIP_DEFLATED, compresslevel=9) as packed:
        for path in sorted([*folder.iterdir(), *folder.glob(f"{PAYLOAD_STORE}/*")]):
            if path.is_file() and path.name != "package.json":
                packed.write(path, path.relative_to(folder))


def resume(folder, worker, stored):
    """Finish a worker's parked jobs with this tree's SDK and server, and return its report."""

    async def finish():
        async with serving(restore(folder, worker)) as server:
            return await run(server, stored["space"], folder, worker, "resume", stored["parked"]["jobs"])

    return asyncio.run(finish())


def replay(folder, worker, files):
    """Replay exported jobs with this tree's SDK and no server, and return what each has shown, by file."""
    report = _run_program(folder, worker, "replay", files, {})
    assert report["effects"] == [], "a replay ran a step or called a model"
    return report["results"]


def outcome_of(file):
    """Return the result of an exported job, or None if it has failed."""
    return json.loads(file.read_bytes())["job"].get("outcome")


def check(stored, resumed):
    """Compare the report of a worker that has resumed jobs with what their release stored."""
    parked = stored["parked"]
    expected = stored["resumed"]
    repeated = sorted(set(resumed["effects"]) & set(parked["effects"]))
    assert not repeated, f"finished work ran again: {repeated}"
    _compare(resumed["results"], expected["results"], "the jobs ended differently")
    _compare(resumed["saw"], parked["saw"], "the handlers saw other values")
    _compare(resumed["keys"], parked["keys"], "the steps in progress have other keys")
    assert sorted(resumed["effects"]) == expected["effects"], "the remaining work did not run exactly once"


def _compare(found, expected, problem):
    """The message names the scenarios, because the recorder runs without pytest, which would show them."""
    now = {name: value for name, value in found.items() if (name, value) not in expected.items()}
    stored = {name: value for name, value in expected.items() if (name, value) not in found.items()}
    assert found == expected, f"{problem}: {now} instead of {stored}"


class _BackupClocks(Clocks):
    """Continue from the time of a backup, so that its jobs do not expire as the archive gets older."""

    def __init__(self, head):
        super().__init__()
        self.advance(head.lease_now_ms)
        self._wall_offset_ms = head.wall_now_ms - head.lease_now_ms

    def read(self):
        lease_ms = self.lease_ms
        return lease_ms, lease_ms + self._wall_offset_ms


def restore(folder, worker):
    """Return a server with the backup of a worker, at this tree's feature level."""
    server = MemoryServer()
    reader = Reader(io.BytesIO((folder / f"{worker}.backup").read_bytes()))
    loader = Loader()
    for name, data in reader:
        loader.add(name, data)
    deque(loader.finish(), 0)
    server.replica.machine.restore(reader.head.values, loader.store)
    server.replica.clocks = _BackupClocks(reader.head)
    server.advance(DOWNTIME_MS)
    server.replica.raise_level()
    return server


@asynccontextmanager
async def serving(server):
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


async def run(server, space, folder, worker, phase, jobs=None):
    """Run a worker's program against a server, and return its report."""
    variables = space | {"RUNSTATE_ENDPOINTS": server.url, "RUNSTATE_PROXY": "none"}
    return await asyncio.to_thread(_run_program, folder, worker, phase, jobs, variables)


def _run_program(folder, worker, phase, jobs, variables):
    if worker == "typescript":
        node_sdk.prepare_project(folder)
    done = subprocess.run(
        [*WORKERS[worker], phase],
        cwd=folder,
        env=tree_environ() | variables | {"PYTHONPATH": str(ROOT / "sdk")},
        input=json.dumps(jobs).encode(),
        stdout=subprocess.PIPE,
        timeout=TIMEOUT_SECONDS,
        check=True,
    )
    return json.loads(done.stdout)
