"""The beginning of a node's life: its image and its log are brought together, and the machine is as it was.

Whatever the last life was doing when it ended, an install is either finished or forgotten: the journal's mark says
which image was to be installed, and the images' directory whether it became the current one. After that the log must
hold the very entry that the image ends with. If it does not, something was lost or pieced together, and the node does
not start: with less than it promised it must neither vote nor acknowledge.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.interfaces import InstallMark, SnapshotStore, WalPort, Worker
from runstate_cluster.storage.snapshot import Snapshot
from runstate_cluster.storage.snapshot_format import NewerSnapshotError, SnapshotError
from runstate_cluster.storage.snapshot_loader import load_snapshot
from runstate_cluster.storage.snapshot_settings import SnapshotSettings
from runstate_cluster.wal.records import REPLACE_NODE_ADVICE, WalIdentity
from runstate_statemachine.machine import Machine


@dataclass(frozen=True)
class SnapshotResources:
    """What images stand on. owner: the journal that they belong to. condemn: keeps for ever why no node may start on
    this data directory any more.
    """

    folder: SnapshotStore
    worker: Worker
    owner: WalIdentity
    limits: SnapshotSettings = field(default_factory=SnapshotSettings)
    points: Failpoints = field(default_factory=Failpoints)
    condemn: Callable[[str], None] = lambda reason: None


async def recover(journal: WalPort, ground: SnapshotResources, machine: Machine) -> Snapshot:
    """Restore the machine, which must be new, from the image. Returns the image, which goes on from there.

    Raises ImageError, which says what is wrong and what to do.
    """
    try:
        return await _recover(journal, ground, machine)
    except _MismatchError as error:
        raise SnapshotError(f"{error}. {REPLACE_NODE_ADVICE}") from error
    except NewerSnapshotError:
        raise
    except SnapshotError as error:
        advice = REPLACE_NODE_ADVICE if journal.first_index > 1 else _REBUILD_ADVICE
        raise SnapshotError(f"{error}. {advice}") from error


class _MismatchError(SnapshotError):
    """Image and log are of different pasts: one of them forgot something, and nobody can say that it is the image."""


_REBUILD_ADVICE = (
    "The log still has everything: move the directory `image` in the data directory away and start the node again, "
    "it makes the image anew."
)


async def _recover(journal: WalPort, ground: SnapshotResources, machine: Machine) -> Snapshot:
    folder, worker = ground.folder, ground.worker
    name = folder.current()
    if name is None:
        name = next_name(folder)
        file = await worker.run(lambda: folder.open(name))
        await worker.run(file.flush)  # or a crash could leave a current image that is none, not even an empty one
        await worker.run(lambda: folder.switch(name))
    else:
        file = await worker.run(lambda: folder.open(name))
    try:
        image = Snapshot(name, file, ground.owner, ground.points)
        _resolve_install(journal, image)
        _check_log_covers_snapshot(journal, image)
        if image.meta is not None:
            meta, store = await load_snapshot(image, worker)
            machine.restore(meta.values, store)
    except BaseException:
        worker.submit(file.close)
        raise
    for other in folder.names():
        if other != name:
            await worker.run(partial(folder.remove, other))
    machine.freeze()  # changes are noted from here on
    return image


def next_name(folder: SnapshotStore) -> str:
    """A name that no image has or had while this directory is what it is."""
    numbers = [int(name.partition("-")[2]) for name in (*folder.names(), folder.current() or "image-0")]
    return f"image-{max(numbers, default=0) + 1}"


def _resolve_install(journal: WalPort, image: Snapshot) -> None:
    """Finish an install that had switched to its image, or forget one that had not."""
    mark = journal.mark
    if mark is None:
        return
    if image.name == mark.folder:
        if image.meta is None or (image.meta.index, image.meta.term, image.meta.content) != (
            mark.index,
            mark.term,
            mark.content,
        ):
            raise SnapshotError(f"{image.name} is not the image that was installed there, of entry {mark.index}")
        align_log(journal, mark)
    journal.set_mark(None)
    journal.sync()


def align_log(journal: WalPort, mark: InstallMark) -> None:
    """The log follows the installed image: it keeps what it has if that agrees, else it begins with the image's entry.

    Raft paper, section 7: a log that holds the image's last entry, by index and term, agrees with it up to there.
    """
    if not has_entry(journal, mark.index, mark.term):
        journal.clear()
        journal.add(mark.command, mark.index, mark.term)


def has_entry(journal: WalPort, index: int, term: int) -> bool:
    """Whether the log has the entry of this index and term."""
    return journal.first_index <= index <= journal.last_index and journal.term_at(index) == term


def _check_log_covers_snapshot(journal: WalPort, image: Snapshot) -> None:
    if image.meta is None:
        if journal.first_index > 1:
            raise _MismatchError(
                f"the log begins with entry {journal.first_index}, and there is no image of what was before"
            )
    elif not has_entry(journal, image.meta.index, image.meta.term):
        raise _MismatchError(
            f"the image ends with entry {image.meta.index} of term {image.meta.term}, which is not in the log of "
            f"entries {journal.first_index} to {journal.last_index}: they do not belong together"
        )
