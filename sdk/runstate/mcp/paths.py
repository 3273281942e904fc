"""Turn paths into claim keys that are equal for the same file in every clone and worktree of a repository.

A key is `file:REPOSITORY//PATH`, with the path relative to the repository's root. Outside a repository it is
`file:HOST//ABSOLUTE_PATH`.
"""

from __future__ import annotations

import glob
import os
import re
import socket
import subprocess
import unicodedata
from pathlib import Path
from urllib.parse import unquote

from runstate.errors import ConfigError, ValidationError

FILE = "file:"
GIT_SECONDS = 10.0

_REMOTE = re.compile(r"[\w+.-]+://(?:[^/]*@)?(\[.*?\]|[^/:]+)(?::\d*)?(/.*)|(?:[^/]*@)?([^/:]{2,}):(?!//)(.*)")
# Git sets these for its hooks. They would override the directory that a command is run in.
_GIT_LOCATION = ("GIT_DIR", "GIT_WORK_TREE", "GIT_COMMON_DIR", "GIT_INDEX_FILE")


class Resolver:
    """Resolves the paths of one call. It blocks, and caches what git reports."""

    def __init__(self, root: Path | None) -> None:
        """Relative paths start from `root`, or from the working directory if that is in a repository."""
        self._root = root
        self._repositories: dict[Path, str] = {}

    def file_key(self, text: str) -> str:
        """Return the key of a file, which need not exist. Raises ValidationError for a directory or a pattern."""
        path = self._resolve(text)
        if os.path.isdir(path) or os.path.basename(text) in ("", ".", ".."):
            raise ValidationError(
                f"{text!r:.200} is a directory, and a lock covers one file. List the files in it that you will change."
            )
        return self._key(path)

    def covering_keys(self, text: str) -> list[str]:
        """Return the key of a file, or the keys of a directory and of the repositories in it."""
        path = self._resolve(text)
        nested = [Path(parent) for parent, folders, files in os.walk(path) if ".git" in folders + files]
        return [self._key(one) for one in (path, *nested)]

    def _resolve(self, text: str) -> Path:
        if not text.strip() or "\0" in text or "://" in text:
            raise ValidationError(f"{text!r:.200} is not a file path; use a path such as 'src/main.py'")
        given = Path(os.path.expanduser(text))
        base = Path() if given.is_absolute() else self._base(text)
        if not os.path.lexists(base / given) and _is_pattern(str(given), base):
            raise ValidationError(f"{text!r:.200} is a pattern, and patterns are not expanded. List the files instead.")
        return _as_stored(Path(os.path.realpath(base / given)))

    def _base(self, text: str) -> Path:
        base = self._root or Path.cwd()
        if self._root is None and _worktree(base) is None:  # desktop clients start servers in an arbitrary directory
            raise ValidationError(
                f"{text!r:.200} is relative, but the server's directory {base} is not in a git repository. Use an "
                "absolute path, or start the server with --root."
            )
        return base

    def _key(self, path: Path) -> str:
        worktree = _worktree(path)
        if worktree is None:
            repository, inside = socket.gethostname(), path.as_posix()
        else:
            if worktree not in self._repositories:
                self._repositories[worktree] = repository_name(worktree)
            repository, inside = self._repositories[worktree], "/".join(path.relative_to(worktree).parts)
        return unicodedata.normalize("NFC", f"{FILE}{repository}//{inside}")


def repository_name(directory: Path) -> str:
    """Return the name of the repository that contains a directory. Outside a repository, name the directory itself."""
    directory = Path(os.path.realpath(directory))
    worktree = _worktree(directory)
    name = f"{socket.gethostname()}:{directory}" if worktree is None else _identify(worktree)
    return re.sub("/+", "/", name).rstrip("/")


def split_key(key: str) -> tuple[str, str]:
    """Return the repository and the path in a file's key."""
    repository, _, path = key.removeprefix(FILE).partition("//")
    return repository, path


def overlaps(first: str, second: str) -> bool:
    """Return whether two keys are equal, or one names a directory that contains the other."""
    if not (first.startswith(FILE) and second.startswith(FILE)):
        return first == second
    short, long = sorted((first, second), key=len)
    return long == short or long.startswith(short if short.endswith("/") else f"{short}/")


def _is_pattern(text: str, base: Path) -> bool:
    """Brackets are common in file names, such as `app/[id]/page.tsx`, so they count only if they match something."""
    return bool(re.search(r"[*?]|\{[^{}]*,[^{}]*\}", text) or ("[" in text and glob.glob(text, root_dir=base)))


def _as_stored(path: Path) -> Path:
    """Correct the case of the existing parts of a path. This changes only paths on a case-insensitive file system."""
    stored = Path(path.anchor)
    for part in path.parts[1:]:
        try:
            names = os.listdir(stored) if os.path.lexists(stored / part) else []
        except OSError:
            names = []
        if part not in names:
            part = next((name for name in names if _fold(name) == _fold(part)), part)
        stored /= part
    return stored


def _fold(name: str) -> str:
    return unicodedata.normalize("NFC", name).casefold()


def _worktree(path: Path) -> Path | None:
    return next((folder for folder in (path, *path.parents) if os.path.exists(folder / ".git")), None)


def _identify(repository: Path, seen: frozenset[str] = frozenset()) -> str:
    """Name a repository by its setting, its remote or its location. A clone of a local repository has that one's name.

    The first commit would not do: a shallow clone lacks it, and unrelated copies of a template share it.
    """
    git_directory = os.path.realpath(repository / _git(repository, "rev-parse", "--git-common-dir"))
    if name := _git(repository, "config", "--default", "", "--get", "runstate.repository"):
        return name
    remotes = _git(repository, "remote").splitlines()
    if remotes and git_directory not in seen:
        url = _git(repository, "remote", "get-url", "--", "origin" if "origin" in remotes else remotes[0])
        if parts := _REMOTE.fullmatch(url):  # without the scheme, port and credentials, which differ between clones
            host, path = parts[1] or parts[3], parts[2] or parts[4]
            return f"{host}/{path.strip('/').removesuffix('.git')}".lower()
        origin = Path(git_directory).parent / (unquote(url[7:]) if url.startswith("file://") else url)
        if os.path.exists(origin / ".git") or os.path.exists(origin / "HEAD"):
            return _identify(origin, seen | {git_directory})
        git_directory = os.path.realpath(origin)
    return f"{socket.gethostname()}:{git_directory.removesuffix('.git')}"


def _git(directory: Path, *arguments: str) -> str:
    environ = {name: value for name, value in os.environ.items() if name not in _GIT_LOCATION}
    try:
        done = subprocess.run(
            ["git", "-C", str(directory), *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env=environ,
            timeout=GIT_SECONDS,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        cause = str(error)
    else:
        if done.returncode == 0:
            return os.fsdecode(done.stdout).rstrip("\r\n")
        cause = done.stderr.decode(errors="replace").strip()
    raise ConfigError(
        f"failed to identify the repository {directory}: {cause}. Check that git is installed and that `git status` "
        "works there."
    )
