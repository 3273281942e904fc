"""Read a snapshot without locking or changing it, from a temporary copy.

An LMDB reader has to register in the lock file, or the writer reuses the pages that it reads. Registering would change
the data directory, and a slow reader would make the node's file grow.
"""

import mmap
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory

from runstate_cluster.runtime.interfaces import SnapshotReader
from runstate_cluster.storage.lmdb_file import DATA_FILE, LmdbFile
from runstate_cluster.storage.record_reader import RecordReader
from runstate_cluster.storage.snapshot_directory import current_name
from runstate_cluster.storage.snapshot_format import SnapshotError, data_of, decode_meta, hash_of
from runstate_cluster.storage.snapshot_loader import READ_BYTES
from runstate_statemachine.store.snapshot import ContentDigest, record_hash

ATTEMPTS = 10
LISTED_OFFSETS = 10
_META_BYTES = 2 * mmap.PAGESIZE  # every LMDB commit rewrites one of the first two pages


def read_records(folder: Path) -> Iterator[tuple[int, str, bytes]]:
    """Yield the snapshot's log index, the table and the content of each intact record of the current snapshot.

    Raises OSError or SnapshotError; for corrupt records, only after yielding all others.
    """
    name = current_name(folder)
    if name is None:
        raise SnapshotError(f"{folder} has no current snapshot; inspect the WAL instead")
    source = folder / name / DATA_FILE
    with ExitStack() as stack:
        # The copy contains secrets, so it is unlinked as soon as it is open.
        with TemporaryDirectory(prefix="runstate-inspect-") as temporary:
            copy = Path(temporary, DATA_FILE)
            _copy_between_commits(source, copy)
            try:
                file = stack.enter_context(closing(LmdbFile(temporary)))
            except SnapshotError as error:
                raise SnapshotError(str(error).replace(str(copy), temporary).replace(temporary, str(source))) from error
            with copy.open("rb") as opened:
                raw = stack.enter_context(mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ))
        try:
            yield from _verified(stack.enter_context(closing(file.reader())), raw)
        except SnapshotError as error:
            raise SnapshotError(f"{source}: {error}") from error


def _copy_between_commits(source: Path, copy: Path) -> None:
    """LMDB never overwrites the pages of its latest commit, so a copy that overlaps no commit is consistent."""
    for _ in range(ATTEMPTS):
        before = _meta_pages(source)
        shutil.copyfile(source, copy)
        if _meta_pages(source) == before:
            return
    raise SnapshotError(f"{source} changed during each of {ATTEMPTS} attempts to copy it; retry, or stop the node")


def _meta_pages(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_META_BYTES)


def _verified(reader: SnapshotReader, raw: mmap.mmap) -> Iterator[tuple[int, str, bytes]]:
    encoded_meta = reader.meta()
    if encoded_meta is None:
        raise SnapshotError("it contains no complete snapshot; inspect the WAL instead")
    meta, content = decode_meta(encoded_meta), ContentDigest()
    source = RecordReader(reader, salvage=True)
    damaged, offsets = 0, list[str]()
    while records := source.take(READ_BYTES):
        for name, stored in records:
            if record_hash(name, data_of(stored)) == hash_of(stored):
                content.add(hash_of(stored))
                yield meta.index, name.partition(b"\x00")[0].decode(), data_of(stored)
                continue
            damaged += 1
            if damaged <= LISTED_OFFSETS:  # never report the name, which can be a secret
                offset = raw.find(name + stored)  # a large value is stored apart from its name
                offsets.append(str(offset if offset >= 0 else raw.find(stored)))
    if damaged:
        raise SnapshotError(f"skipped {damaged} corrupt record(s): hash mismatch at offset {', '.join(offsets)}")
    if (content.digest, content.records) != (meta.content, meta.records):
        raise SnapshotError(f"its {content.records} records do not match the digest of the {meta.records} written")
