"""Spellings of one file get one key, and different files get different keys."""

import os
from pathlib import Path

import pytest

from runstate import ConfigError, ValidationError
from runstate.mcp.paths import KeyIndex, Resolver, repository_name, split_key
from tests.sdk.mcp.support import git, repository


def key(root, path="src/x.py"):
    return Resolver(root).file_key(str(path))


def test_every_spelling_of_a_file_has_the_same_key(tmp_path):
    (tmp_path / "src").mkdir()
    (tmp_path / "link.py").symlink_to("src/x.py")
    (tmp_path / "lib").symlink_to("src")
    spellings = ["src/x.py", "./src/x.py", "src//x.py", "src/../src/x.py", tmp_path / "src/x.py", "link.py", "lib/x.py"]
    assert len({key(tmp_path, path) for path in spellings}) == 1
    assert key(tmp_path, "caf\u00e9.py") == key(tmp_path, "cafe\u0301.py") != key(tmp_path)


def test_case_is_corrected_only_where_the_file_system_ignores_it(tmp_path, monkeypatch):
    (tmp_path / "Makefile").touch()
    if not (tmp_path / "makefile").exists():
        assert key(tmp_path, "makefile") != key(tmp_path, "Makefile")
        monkeypatch.setattr(os.path, "lexists", lambda path: True)
    assert key(tmp_path, "makefile") == key(tmp_path, "Makefile")


@pytest.mark.parametrize("path", ["src", ".", "new/", "src/**", "src/*.py", "src/?.py", "src/[xy].py", "src/{x,y}.py"])
def test_directories_and_patterns_are_refused(tmp_path, path):
    (tmp_path / "src").mkdir()
    (tmp_path / "src/x.py").touch()
    with pytest.raises(ValidationError, match="List the files"):
        key(tmp_path, path)


@pytest.mark.parametrize("path", ["", " ", "a\0b", "file:///src/x.py"])
def test_rejects_text_that_is_not_a_path(tmp_path, path):
    with pytest.raises(ValidationError, match="not a file path"):
        key(tmp_path, path)


def test_directories_outside_a_repository_have_their_own_names(tmp_path):
    assert repository_name(tmp_path / "shop") != repository_name(tmp_path / "blog")


def test_brackets_can_be_part_of_a_new_file_name(tmp_path):
    assert key(tmp_path, "app/[id]/page.tsx").endswith("/app/[id]/page.tsx")


def test_a_relative_path_needs_a_repository_or_a_root(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValidationError, match="--root"):
        key(None)
    assert key(None, tmp_path / "src/x.py") == key(tmp_path)


def overlaps(first, second):
    found = KeyIndex([first]).overlapping(second)
    assert bool(found) == bool(KeyIndex([second]).overlapping(first))
    return found == {first}


def test_only_a_directory_overlaps_other_paths():
    assert overlaps("resource:db", "resource:db")
    assert overlaps("file:r//src", "file:r//src/x.py")
    assert overlaps("file:r//src/x.py", "file:r//")
    assert not overlaps("file:r//src", "file:r//src2/x.py")
    assert not overlaps("file:r//", "file:r/other//x.py")
    assert not overlaps("resource:db", "resource:db/users")


def test_clones_and_worktrees_share_keys_but_other_repositories_do_not(tmp_path, monkeypatch):
    first, other = repository(tmp_path / "first"), repository(tmp_path / "other/first")
    git(tmp_path, "clone", first, "clone")
    git(tmp_path, "clone", "--depth=1", f"file://{tmp_path}/clone", "shallow")
    git(tmp_path, "clone", "--bare", first, "bare.git")
    git(tmp_path, "clone", "bare.git", "from-bare")
    git(first, "worktree", "add", tmp_path / "worktree")
    git(tmp_path / "bare.git", "worktree", "add", tmp_path / "bare-worktree")
    monkeypatch.setenv("GIT_DIR", str(other / ".git"))  # as in a git hook
    copies = ("clone", "shallow", "from-bare", "worktree", "bare-worktree")
    assert {key(tmp_path / name) for name in copies} == {key(first)}
    assert key(first / "src", "x.py") == key(other, first / "src/x.py") == key(first) != key(other)
    assert split_key(key(first))[1] == "src/x.py"


def test_a_repository_is_named_by_its_remote_without_credentials_or_by_its_setting(tmp_path):
    root = repository(tmp_path)
    git(root, "remote", "add", "origin", "unset")
    for url in (
        "https://user:secret@git.example/Acme/app.git",
        "https://git.example/acme/app/",
        "git@git.example:acme/app.git",
        "ssh://git@git.example:2222/acme/app",
    ):
        git(root, "remote", "set-url", "origin", url)
        assert key(root) == "file:git.example/acme/app//src/x.py"
    git(root, "config", "runstate.repository", "upstream")
    assert key(root) == "file:upstream//src/x.py"


def test_a_repository_that_git_cannot_read_is_an_error(tmp_path):
    Path(tmp_path, ".git").write_text("gitdir: missing")
    with pytest.raises(ConfigError, match="failed to identify the repository"):
        key(tmp_path)
