"""Import a space from an export, line by line.

`FILE.progress` records the new space and its cluster, the completed lines and the mapping from old IDs to new ones. An
interrupted import resumes after the last recorded line. The file also records whether the space may have temporary
limits, so that a resumed import restores them, and a repeated one leaves a finished space alone.
"""

import fcntl
import json
import os
from itertools import islice, takewhile
from pathlib import Path
from typing import TextIO

from runstate_api.cli.client.http import ApiResponseError, RetryingClient, new_key, operator_call
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.client.space_writer import require_current_level
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.export.export_file import Export, Line, check_export, is_remembered, read_lines
from runstate_api.cli.export.line_importer import DeadlinePassedError, LineImporter
from runstate_api.cli.export.temporary_limits import lifted_settings

PERMISSIONS = ["work", "read", "resource_config"]


class Importer:
    """Imports one export file. `name` overrides the space's name, and `organization` is the ID of its organization.

    Attributes:
        skipped: The number of lines whose objects had expired.
        counted: Whether the export gave its number of lines. If not, it may be truncated.
        unfinished_space: The ID of the new space from its creation until it is complete and has its final limits.
    """

    def __init__(
        self, connection: Connection, file: Path, name: str | None = None, organization: str | None = None
    ) -> None:
        self._connection = connection
        self._file = file
        self._progress = file.with_name(file.name + ".progress")
        self._name = name
        self._organization = organization
        self._ids: dict[str, str | None] = {}
        self.skipped = 0
        self.counted = False
        self.unfinished_space: str | None = None

    def run(self) -> str:
        """Import the remaining lines and return the space's ID. After a CommandError, it is safe to run again."""
        try:
            return self._run()
        except OSError as error:
            raise CommandError(f"failed to write {self._progress}: {error.strerror}") from None

    def _run(self) -> str:
        export = check_export(self._file, LineImporter.CREATORS)
        self.counted = "lines" in export.head
        cluster = operator_call(self._connection, "GET", "/admin/v1/cluster")
        require_current_level(cluster["featureLevel"])
        with self._progress.open("a", encoding="utf-8") as progress:  # fail before creating the space if unwritable
            try:
                fcntl.flock(progress, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise CommandError(f"{self._file} is being imported by another process") from None
            return self._import_remaining(export, cluster["clusterId"], progress)

    def _import_remaining(self, export: Export, cluster_id: str, progress: TextIO) -> str:
        space, done, finished = self._begin(export, cluster_id, progress)
        if finished:
            return space
        self.unfinished_space = space
        _record_finished(progress, done, finished=False)
        path, settings = f"/admin/v1/spaces/{space}", export.head["settings"]
        lifted = lifted_settings(settings)
        created_at = operator_call(self._connection, "PATCH", path, {"settings": lifted})["createdAt"]
        key = new_key(self._connection, f"{path}/keys", {"name": "import", "permissions": PERMISSIONS})
        calls = RetryingClient(self._connection, key["key"], f"/v1/spaces/{space}")
        try:
            maker = LineImporter(calls, export, self._ids, key["createdAt"], created_at=created_at)
            for position, (number, line) in islice(enumerate(read_lines(self._file), 1), done, None):
                self._import(maker, position, number, line, progress)
            maker.limits.restore()
            operator_call(self._connection, "PATCH", path, {"settings": {name: settings[name] for name in lifted}})
            maker.finish()
            _record_finished(progress, export.count, finished=True)
            self.unfinished_space = None
        finally:
            calls.close()
            operator_call(self._connection, "DELETE", f"{path}/keys/{key['id']}")
        return space

    def _import(self, maker: LineImporter, position: int, number: int, line: Line, progress: TextIO) -> None:
        """Import one line and record it. `number` counts blank lines, and `position` does not."""
        made = None
        try:
            made = maker.create(line)
        except DeadlinePassedError:
            self.skipped += 1
        except ApiResponseError as error:
            raise CommandError(f"failed to import line {number}: {error}") from None
        except (KeyError, TypeError, ValueError) as error:
            raise CommandError(f"failed to import line {number}: it was modified: {error}") from None
        except TimeoutError as error:
            raise CommandError(f"failed to import line {number}: {error}") from None
        old_id = line.get("id") if is_remembered(line) else None
        if old_id is not None:
            self._ids[old_id] = made
        progress.write(json.dumps({"line": position, "id": old_id, "made": made}) + "\n")
        progress.flush()

    def _begin(self, export: Export, cluster_id: str, progress: TextIO) -> tuple[str, int, bool]:
        """Create the space or load the progress file.

        Returns the space ID, the number of completed lines, and whether the import has finished.
        """
        head = export.head
        if self._progress.stat().st_size:
            try:
                return self._load_progress(export, cluster_id)
            except ValueError, LookupError, TypeError:
                raise CommandError(
                    f"{self._progress} is corrupt; delete it and the partially imported space, then retry"
                ) from None
        body = {"name": self._name or head["name"], "settings": head["settings"]}
        if self._organization:
            body["organizationId"] = self._organization
        space = operator_call(self._connection, "POST", "/admin/v1/spaces", body)["id"]
        target = {"space": space, "clusterId": cluster_id}
        progress.write(json.dumps({**target, "of": head["id"], "takenAt": head["takenAt"]}) + "\n")
        progress.flush()
        return str(space), 1, False

    def _load_progress(self, export: Export, cluster_id: str) -> tuple[str, int, bool]:
        with self._progress.open("rb") as recorded:
            begun = recorded.readline()
            if not begun.endswith(b"\n"):
                raise ValueError("the first record is incomplete")
            was, done, finished, size = json.loads(begun), 1, True, len(begun)
            if (was["of"], was["takenAt"]) != (export.head["id"], export.head["takenAt"]):
                raise CommandError(
                    f"{self._progress} belongs to another export; delete it to import this file from the start"
                )
            # Space IDs repeat across clusters, so the recorded one may name an unrelated space here.
            if was.get("clusterId", cluster_id) != cluster_id:
                raise CommandError(
                    f"{self._progress} belongs to an import into another cluster; delete it to import this file into "
                    "this cluster from the start"
                )
            for text in takewhile(lambda text: text.endswith(b"\n"), recorded):
                step, size = json.loads(text), size + len(text)
                done, finished = step["line"], step.get("finished", finished)
                if step["id"] is not None:
                    self._ids[step["id"]] = step["made"]
        os.truncate(self._progress, size)  # drop a partial last record; its line is imported again
        return str(was["space"]), done, finished and done == export.count


def _record_finished(progress: TextIO, done: int, *, finished: bool) -> None:
    progress.write(json.dumps({"line": done, "id": None, "finished": finished}) + "\n")
    progress.flush()
    os.fsync(progress.fileno())
