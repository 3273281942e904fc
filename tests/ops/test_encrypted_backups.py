"""Follow "Encrypt backups" in SECURITY.md with the real age, and restore the backup to another cluster."""

import shutil
import tomllib

import pytest

from chaos.harness import cli
from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import HANG_SECONDS, eventually
from ops.docgen import pages
from runstate import Runstate
from tests.integration.support.doc_examples import reader, run, sections
from tests.sdk.support.settings import options


def stored(space, value):
    with Runstate(**options(space)) as client:
        return client.once(name="stored")(lambda: value)()


@pytest.mark.skipif(shutil.which("age") is None, reason="needs age")
def test_scheduled_backup_is_restored_through_age(tmp_path):
    create_key, option, restore = dict(sections((pages.ROOT / "SECURITY.md").read_text()))["Encrypt backups"]
    run([create_key], reader({}, "default"), tmp_path, begin="exec 2>&1\n")  # age-keygen prints the public key
    backups = tmp_path / "backups"
    settings = tomllib.loads(option.text.replace("/etc/runstate", str(tmp_path))) | {"backup_directory": str(backups)}
    with Cluster(tmp_path / "lost", count=1, options=settings) as lost:
        space = lost.start().space()
        assert stored(space, "first") == "first"
        lost.nodes[0].program.terminate()
        backups.mkdir()  # only now, so that the first backup has that result
        lost.restart(lost.nodes)
        (encrypted,) = eventually(lambda: list(backups.glob("*.backup")), within_seconds=HANG_SECONDS, what="a backup")
    assert encrypted.read_bytes().startswith(b"age-encryption.org/")
    refused = cli.run(tmp_path, "verify", str(encrypted))
    assert refused.status == 1
    assert "backup_filter" in refused.out + refused.err

    with Cluster(tmp_path / "restored", count=1) as restored:
        folder = restored.nodes[0].config_path.parent
        shutil.copy(encrypted, folder / "monday.backup")
        shutil.copy(tmp_path / "backup.key", folder)
        run([restore], reader({}, "default"), folder)
        restored.restart(restored.nodes)
        assert stored(Space(restored, space.id, space.key), "after the restore") == "first"
