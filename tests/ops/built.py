"""Build the image of `ops/Dockerfile` without a container engine, and run commands in it.

Each stage is an overlay on the host's file system, in which the instructions run as written. Only the base differs: it
is the host with the tests' Python, not the image that `FROM` names. Everything is kept in memory in a mount namespace
and disappears with it. This requires root.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent.parent
DOCKERFILE = ROOT / "ops" / "Dockerfile"
PATH = f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin"
CACHED = {"PIP_NO_CACHE_DIR": "0"}  # overrides the Dockerfile, to reuse the host's pip cache
BUILD_SECONDS = 600


def can_build() -> bool:
    """Return whether this process may mount file systems."""
    probe = ["unshare", "--mount", "mount", "-t", "tmpfs", "none", "/mnt"]
    return (
        shutil.which("unshare") is not None and subprocess.run(probe, capture_output=True, check=False).returncode == 0
    )


def instructions(text: str) -> list[tuple[str, str]]:
    """Return a Dockerfile's instructions and their arguments, with continuation lines joined."""
    lines = "\n".join(line for line in text.splitlines() if not line.startswith("#")).replace("\\\n", " ").splitlines()
    return [(line.split()[0], " ".join(line.split()[1:])) for line in lines if line.strip()]


class Image:
    """The built final stage, which must be closed after use. Its attributes are those that the Dockerfile declares."""

    def __init__(self, folder: Path) -> None:
        """Build the image, with its mounts in the empty `folder`. Raises AssertionError with a failed step's output."""
        self._folder = folder
        # This process prints a line once it has its own mount namespace, and runs until its stdin is closed.
        holder = ["unshare", "--mount", "sh", "-c", "echo; exec cat"]
        self._space = subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._space.stdout is not None
        self._space.stdout.readline()
        self.environ: dict[str, str] = {}
        self.user, self.where, self.volume = "0:0", "/", ""
        self.entrypoint: list[str] = []
        self.command: list[str] = []
        self.healthcheck: list[str] = []
        self._stages: dict[str, Path] = {}
        self.root = Path()
        try:
            self._outside("mount", "-t", "tmpfs", "none", str(folder))
            for word, rest in instructions(DOCKERFILE.read_text(encoding="utf-8")):
                getattr(self, f"_{word.lower()}")(rest)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._space.communicate()

    def argv(self, *command: str, environ: Mapping[str, str] | None = None) -> list[str]:
        """Return the command line that runs a command in the image as the image's user."""
        variables = [f"{name}={value}" for name, value in {**self.environ, **(environ or {})}.items()]
        inside = [
            "chroot",
            f"--userspec={self.user}",
            "--groups=",
            str(self.root),
            "env",
            "-i",
            f"--chdir={self.where}",
        ]
        return [*self.enter(), *inside, *variables, *command]

    def run(self, *command: str, environ: Mapping[str, str] | None = None) -> str:
        """Run a command in the image and return its output. Raises AssertionError if it fails."""
        return _checked(self.argv(*command, environ=environ))

    def as_root(self, *command: str) -> str:
        """Run a command in the image as root."""
        return _checked([*self.enter(), "chroot", str(self.root), *command])

    def write(self, path: str, text: str) -> None:
        """Put a file into the image."""
        file = self.root / path[1:]
        self._outside("mkdir", "-p", str(file.parent))
        _checked([*self.enter(), "tee", str(file)], text)

    @contextmanager
    def read_only(self) -> Iterator[None]:
        """Make the image read-only, except for its volume, during the block."""
        volume = f"{self.root}{self.volume}"
        self._outside("mount", "--bind", volume, volume)
        self._outside("mount", "-o", "remount,bind,ro", str(self.root))
        try:
            yield
        finally:
            self._outside("mount", "-o", "remount,bind,rw", str(self.root))
            self._outside("umount", "--lazy", volume)

    # ------------------------------------------------------------------ instructions

    def _from(self, rest: str) -> None:
        name, _, alias = rest.partition(" AS ")
        self.root = self._folder / (alias or "last")
        self._stages[alias or "last"] = self.root
        layers = self._folder / f"{self.root.name}-layers"
        lower = f"{self._stages[name]}-layers/upper:/" if name in self._stages else "/"
        self._outside("mkdir", "-p", f"{self.root}", f"{layers}/upper", f"{layers}/work")
        options = f"lowerdir={lower},upperdir={layers}/upper,workdir={layers}/work"
        self._outside("mount", "-t", "overlay", "overlay", "-o", options, str(self.root))
        self.environ, self.user, self.where = {"PATH": PATH}, "0:0", "/"
        if name not in self._stages:
            assert re.fullmatch(r"python:\d+\.\d+\.\d+-slim-\w+@sha256:[0-9a-f]{64}", name), name
            # For a Python that only root can access, as under pyenv.
            home = Path(sys.base_prefix)
            self._outside("chmod", "a+rx", *(str(self.root / path.relative_to("/")) for path in home.parents))

    def _copy(self, rest: str) -> None:
        *flags, target = rest.split()
        source = ROOT
        if flags[0].startswith("--from="):
            source = self._stages[flags.pop(0).removeprefix("--from=")]
        inside = self.root / self.where.lstrip("/") / target if not target.startswith("/") else self.root / target[1:]
        self._outside("mkdir", "-p", str(inside if target.endswith("/") or len(flags) > 1 else inside.parent))
        self._outside("cp", "-a", *(str(source / name.lstrip("/")) for name in flags), str(inside))

    def _run(self, rest: str) -> None:
        self.run("sh", "-ec", rest, environ=CACHED)

    def _env(self, rest: str) -> None:
        for pair in rest.split():
            name, _, value = pair.partition("=")
            self.environ[name] = value.replace("$PATH", self.environ["PATH"])

    def _workdir(self, rest: str) -> None:
        self._outside("mkdir", "-p", str(self.root / rest[1:]))
        self.where = rest

    def _user(self, rest: str) -> None:
        self.user = rest

    def _entrypoint(self, rest: str) -> None:
        self.entrypoint = json.loads(rest)

    def _cmd(self, rest: str) -> None:
        self.command = json.loads(rest)

    def _healthcheck(self, rest: str) -> None:
        self.healthcheck = json.loads(rest.partition("CMD ")[2])

    def _volume(self, rest: str) -> None:
        self.volume = rest

    def _expose(self, rest: str) -> None:
        assert rest.split() == ["7070", "7080"]

    # ------------------------------------------------------------------ mounts

    def enter(self) -> list[str]:
        """The command prefix that enters the mount namespace."""
        return [shutil.which("nsenter") or "nsenter", "--mount", f"--target={self._space.pid}"]

    def _outside(self, *command: str) -> None:
        _checked([*self.enter(), *command])


def _checked(command: list[str], given: str = "") -> str:
    ran = subprocess.run(
        command,
        input=given,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=BUILD_SECONDS,
        check=False,
        env={"PATH": os.environ["PATH"]},
    )
    assert ran.returncode == 0, f"{command}\n{ran.stdout}"
    return ran.stdout
