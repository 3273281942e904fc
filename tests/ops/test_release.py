"""Release inputs: the version, the changelog and the pinned requirements."""

import re
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from ops import release
from runstate.version import __version__
from tests.pins import DEV_PINS, SDK_PINS
from tests.sdk.support import pythons

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
KINDS = {"Added", "Changed", "Deprecated", "Removed", "Fixed", "Security"}


def pinned(name: str) -> dict[str, str]:
    """Return the pinned version of each package. Every entry must have a hash, or pip rejects the file."""
    found = {}
    for entry in re.split(r"\n(?=\w)", (ROOT / "ops" / name).read_text(encoding="utf-8"))[1:]:
        requirement = Requirement(entry.split(" \\")[0])
        assert "--hash=sha256:" in entry, requirement
        ((_, version),) = ((one.operator, one.version) for one in requirement.specifier)
        found[requirement.name] = version
    return found


@pytest.mark.parametrize(
    ("name", "needed"),
    [
        ("pinned.txt", PROJECT["project"]["dependencies"] + PROJECT["project"]["optional-dependencies"]["certs"]),
        ("pinned-build.txt", [*PROJECT["build-system"]["requires"], "setuptools"]),
    ],
)
def test_every_dependency_is_pinned_within_its_bounds(name: str, needed: list[str]) -> None:
    versions = pinned(name)
    for requirement in map(Requirement, needed):
        assert requirement.specifier.contains(versions[requirement.name]), f"{requirement}: run `make pins`"


def assert_pinned(pins: Path, needed: list[str]) -> None:
    """Check a constraints file, in which a package can have a version for each Python."""
    entries = re.findall(r"^(\S+)==(\S+)", pins.read_text(encoding="utf-8"), re.MULTILINE)
    for requirement in map(Requirement, needed):
        versions = [version for name, version in entries if name == canonicalize_name(requirement.name)]
        assert {version in requirement.specifier for version in versions} == {True}, f"{requirement}: run `make pins`"


def test_every_extra_is_pinned_within_its_bounds() -> None:
    extras = PROJECT["project"]["optional-dependencies"].values()
    assert_pinned(DEV_PINS, [one for extra in extras for one in extra if not one.startswith("runstate-cluster[")])


@pytest.mark.parametrize("name", ["pinned.txt", "pinned-build.txt"])
def test_tests_use_the_versions_that_are_released(name: str) -> None:
    assert_pinned(DEV_PINS, [f"{package}=={version}" for package, version in pinned(name).items()])


def test_packages_of_other_pythons_are_pinned() -> None:
    assert_pinned(SDK_PINS, pythons.requirements())


def test_changelog_headings_are_well_formed() -> None:
    headings = re.findall(r"^(##+) (.+)$", release.changelog(), re.MULTILINE)
    releases = [text for level, text in headings if level == "##"]
    assert {text for level, text in headings if level == "###"} <= KINDS
    dated = releases[1:] if releases[0] == "[Unreleased]" else releases
    assert all(re.fullmatch(r"\[\d+\.\d+\.\d+\] - \d{4}-\d\d-\d\d", text) for text in dated)


def test_release_check_reports_unfinished_steps(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release, "ROOT", tmp_path)

    def git(*arguments: str) -> None:
        author = ["-c", "user.name=x", "-c", "user.email=x@example.com"]
        subprocess.run(["git", *author, *arguments], cwd=tmp_path, check=True, capture_output=True)

    git("init")
    (tmp_path / "CHANGELOG.md").write_text("# Changes\n\n## [Unreleased]\n")
    git("add", ".")
    git("commit", "--message", "first")
    (tmp_path / "CHANGELOG.md").write_text("# Changes\n\n## [Unreleased]\n\n")
    assert [problem.split()[-1] for problem in release.unready()] == [
        "committed",
        "sdk/runstate/version.py",
        "YYYY-MM-DD`",
    ]
    (tmp_path / "CHANGELOG.md").write_text(f"# Changes\n\n## [{__version__}] - 2027-01-31\n")
    git("commit", "--all", "--message", "second")
    git("tag", f"v{__version__}")
    assert release.unready() == []
