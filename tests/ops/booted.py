"""Boot systemd as PID 1 of a small container that runs one service.

The container uses the files of a built image and has its own process, mount and host name namespaces. It cannot set the
clock or reboot the machine, and it shares the test's network.
"""

import subprocess
from pathlib import Path

from chaos.harness.waiting import eventually
from tests.ops.built import ROOT, Image

SYSTEMD = Path("/lib/systemd/systemd")
TARGETS = ("basic", "multi-user", "network-online", "shutdown", "sysinit", "time-sync")
DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
LOG = "/var/log/service.log"

# Test-only overrides: the service's output destination, and access to a Python installed below /root.
_DROP_IN = f"[Service]\nStandardOutput=append:{LOG}\nStandardError=append:{LOG}\nProtectHome=read-only\n"
_ENVIRON = (
    "container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin "
    "SYSTEMD_UNIT_PATH=/units:/etc/systemd/system SYSTEMD_GENERATOR_PATH=/none"
)
_BOOT = f"""
set -eu
cd "$1"
mount --make-rprivate /
mount -t proc none proc
mount -t sysfs none sys
mount -t cgroup2 none sys/fs/cgroup
for place in run tmp dev; do mount -t tmpfs none $place; done
mkdir dev/pts dev/shm
mount -t devpts none dev/pts
ln -s pts/ptmx dev/ptmx
for name in {" ".join(DEVICES)}; do mknod -m 666 dev/$name c $(stat -c '0x%t 0x%T' /dev/$name); done
touch dev/kmsg
pivot_root . mnt
umount -l /mnt
exec env -i {_ENVIRON} setpriv --bounding-set=-sys_time,-sys_boot,-sys_module \
    {SYSTEMD} --system --log-target=kmsg --show-status=no
"""


class Booted:
    """A running container. Closing it stops all its processes."""

    def __init__(self, image: Image, service: str, folder: Path, script: str) -> None:
        """Boot the image and install the named service. `folder` holds the files that the install script uses."""
        self._name = service
        image.as_root("rm", "-rf", "/etc/systemd/system")  # services enabled on the host
        image.write(f"/units/{service}.service.d/test.conf", _DROP_IN)
        for target in TARGETS:
            image.write(f"/units/{target}.target", (SYSTEMD.parent / f"system/{target}.target").read_text())
        image.write("/units/default.target", "[Unit]\nRequires=multi-user.target\nAfter=multi-user.target\n")
        image.as_root("mkdir", "-p", "/etc/systemd/system")
        for file in folder.iterdir():
            image.write(f"/src/{folder.relative_to(ROOT)}/{file.name}", file.read_text(encoding="utf-8"))
        image.as_root("sh", "-euc", f"cd /src\n{script}")
        spaces = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--uts", "--ipc", "--cgroup"]
        self._unshare = subprocess.Popen([*image.enter(), *spaces, "sh", "-c", _BOOT, "boot", str(image.root)])
        try:
            eventually(
                lambda: "running" in self.run("systemctl is-system-running || true"),
                within_seconds=60,
                what="systemd runs",
            )
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._unshare.kill()
        self._unshare.wait()

    def run(self, script: str) -> str:
        """Run a shell command in the container and return its stdout and stderr."""
        children = Path(f"/proc/{self._unshare.pid}/task/{self._unshare.pid}/children").read_text().split()
        if not children:
            return ""
        inside = ["nsenter", f"--target={children[0]}", "--mount", "--net", "--pid", "--root", "--wd"]
        ran = subprocess.run(
            [*inside, "env", "-i", *_ENVIRON.split(), "sh", "-c", script],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=120,
            check=False,
        )
        return ran.stdout

    def property(self, name: str) -> str:
        """Return a property of the service from `systemctl show`."""
        return self.run(f"systemctl show --property={name} --value {self._name}").strip()

    def said(self) -> str:
        return self.run(f"cat {LOG}; grep -a -i fail /dev/kmsg | tail")
