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
from collections import defaultdict
from collections.abc import Iterable
from functools import cache, reduce
from pathlib import Path
from urllib.parse import unquote

from runstate.errors import ConfigError, ValidationError

FILE = "file:"
GIT_SECONDS = 10.0

_REMOTE = re.compile(r"[\w+.-]+://(?:[^/]*@)?(\[.*?\]|[^/:]+)(?::\d*)?(/.*)|(?:[^/]*@)?([^/:]{2,}):(?!//)(.*)")
# Git sets these for its hooks. They would override the directory that a command is run in.
_GIT_LOCATION = ("GIT_DIR", "GIT_WORK_TREE", "GIT_COMMON_DIR", "GIT_INDEX_FILE")


class Resolver:
    """Resolves the paths of one call. It blocks, and caches what git and the file system report."""

    def __init__(self, root: Path | None) -> None:
        """Relative paths start from `root`, or from the working directory if that is in a repository."""
        self._root = root
        self._repositories: dict[Path, str] = {}
        self._stored_child = cache(_stored_child)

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
        anchor, *names = Path(os.path.realpath(base / given)).parts
        return reduce(self._stored_child, names, Path(anchor))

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
            repository = socket.gethostname()
            inside = path.as_posix()
        else:
            if worktree not in self._repositories:
                self._repositories[worktree] = repository_name(worktree)
            repository = self._repositories[worktree]
            inside = "/".join(path.relative_to(worktree).parts)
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


class KeyIndex:
    """A set of keys, which finds those that overlap another key without comparing it with each of them."""

    def __init__(self, keys: Iterable[str]) -> None:
        self._keys = set(keys)
        self._within = defaultdict[str, set[str]](set)
        for key in self._keys:
            for directory in _directories(key):
                self._within[directory].add(key)

    def overlapping(self, key: str) -> set[str]:
        """Return the keys that equal this one, name a directory that contains it, or lie in the one that it names."""
        return self._keys.intersection([key, *_directories(key)]).union(self._within.get(key, ()))


def _directories(key: str) -> list[str]:
    """Return the keys of the directories that contain a file. Only that of a root ends with a slash."""
    slashes = re.finditer("/", key) if key.startswith(FILE) else ()
    return [key[:end] for slash in slashes for end in slash.span()]


def _is_pattern(text: str, base: Path) -> bool:
    """Brackets are common in file names, such as `app/[id]/page.tsx`, so they count only if they match something."""
    return bool(re.search(r"[*?]|\{[^{}]*,[^{}]*\}", text) or ("[" in text and glob.glob(text, root_dir=base)))


def _stored_child(directory: Path, name: str) -> Path:
    """Return a path in a directory, with its stored case. That differs only on a case-insensitive file system."""
    try:
        names = os.listdir(directory) if os.path.lexists(directory / name) else []
    except OSError:
        names = []
    if name not in names:
        name = next((stored for stored in names if _fold(stored) == _fold(name)), name)
    return directory / name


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
            host = parts[1] or parts[3]
            path = parts[2] or parts[4]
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
