"""Build the wheel from this tree, and test it in a clean environment."""

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Sequence
from importlib.metadata import distributions
from pathlib import Path

import pytest

from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually
from runstate.version import __version__
from tests.pins import constraints

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = {  # each with its source root
    "runstate_statemachine": ROOT / "statemachine",
    "runstate_cluster": ROOT / "cluster",
    "runstate_api": ROOT / "api",
    "runstate": ROOT / "sdk",
}
NEEDS_AN_EXTRA = {"runstate_cluster.tls.ca", "runstate.mcp.server"}  # `certs` and `mcp`, which a node does not need

# Developer documentation, which is not needed at run time.
NOT_SHIPPED = {".md", ".pyc"}
NOT_SHIPPED_NAMES = {"ruff.toml"}

pytestmark = pytest.mark.timeout(600)


def environ() -> dict[str, str]:
    """Return an environment with no reference to the source tree."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "RUNSTATE"))}


def run(command: Sequence[str | Path], directory: Path) -> str:
    """Run a command outside the source tree and return its output."""
    ran = subprocess.run([str(word) for word in command], cwd=directory, env=environ(), capture_output=True, text=True)
    assert ran.returncode == 0, f"{command}\n{ran.stdout}\n{ran.stderr}"
    return ran.stdout


def pip(arguments: Sequence[str | Path], directory: Path) -> None:
    run([sys.executable, "-m", "pip", *arguments, "--quiet", *constraints()], directory)


def shipped(package: Path) -> set[str]:
    return {
        str(path.relative_to(package.parent))
        for path in package.rglob("*")
        if path.is_file()
        and path.suffix not in NOT_SHIPPED
        and path.name not in NOT_SHIPPED_NAMES
        # Tool caches.
        and not any(part.startswith(".") for part in path.relative_to(package).parts)
    }


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    # Build from a copy, because a build leaves directories from which a later one would take stale files.
    source = tmp_path_factory.mktemp("source")
    for package, folder in PACKAGES.items():
        target = source / folder.relative_to(ROOT) / package
        shutil.copytree(folder / package, target, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE", "api/runstate_bundled.pth"):
        shutil.copy(ROOT / name, source / name)
    return source


@pytest.fixture(scope="module")
def wheel(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    built = tmp_path_factory.mktemp("built")
    pip(["wheel", "--no-deps", "--wheel-dir", built, source], built)
    (wheel,) = built.glob("runstate_cluster-*.whl")
    return wheel


@pytest.fixture(scope="module")
def sdk_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    built = tmp_path_factory.mktemp("sdk")
    shutil.copytree(ROOT / "sdk", built / "sdk", ignore=shutil.ignore_patterns("__pycache__", "typescript"))
    pip(["wheel", "--no-deps", "--wheel-dir", built, built / "sdk"], built)
    (wheel,) = built.glob("runstate_cluster_sdk-*.whl")
    return wheel


@pytest.fixture(scope="module")
def binaries(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` of a fresh environment with the wheel and what it depends on."""
    return install(wheel, tmp_path_factory.mktemp("environment"))


def install(wheel: Path | str, folder: Path) -> Path:
    """Install the wheel or URL into a new environment in the folder, and return its `bin`."""
    run([sys.executable, "-m", "venv", "--without-pip", "venv"], folder)
    pip(["--python", "venv", "install", "--no-compile", wheel], folder)
    return folder / "venv" / "bin"


def files(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


def test_the_wheels_have_every_file_and_none_in_common(wheel: Path, sdk_wheel: Path) -> None:
    everything = set().union(*(shipped(folder / package) for package, folder in PACKAGES.items()))
    assert {f"{package}/py.typed" for package in PACKAGES} <= everything
    sdk = shipped(ROOT / "sdk" / "runstate")
    assert files(sdk_wheel) == sdk
    assert files(wheel) == (everything - sdk) | {f"runstate_bundled/{name}" for name in sdk} | {"runstate_bundled.pth"}


def test_no_dependency_or_extra_asks_an_index_for_one_of_our_names(wheel: Path, sdk_wheel: Path) -> None:
    for one in (wheel, sdk_wheel):
        (distribution,) = distributions(path=[str(one)])
        assert distribution.requires
        assert [needed for needed in distribution.requires if needed.startswith("runstate")] == []


def test_the_installed_command_runs_outside_the_tree(binaries: Path, tmp_path: Path) -> None:
    assert "usage: runstate" in run([binaries / "runstate", "--help"], tmp_path)
    assert run([binaries / "runstate", "--version"], tmp_path) == f"runstate {__version__}\n"


def test_every_installed_module_can_be_imported(binaries: Path, tmp_path: Path) -> None:
    modules = sorted(
        {
            str(path.relative_to(folder).with_suffix("")).replace("/", ".")
            for package, folder in PACKAGES.items()
            for path in (folder / package).rglob("*.py")
            if path.stem not in ("__init__", "__main__")
        }
        - NEEDS_AN_EXTRA
    )
    code = f"import importlib\nfor name in {modules!r}: print(importlib.import_module(name).__file__)"
    where = run([binaries / "python", "-P", "-c", code], tmp_path)
    assert {Path(file).is_relative_to(binaries.parent) for file in where.splitlines()} == {True}


def test_a_cluster_runs_from_the_installed_command(binaries: Path, tmp_path: Path) -> None:
    with PortBlock() as block:
        command = [str(binaries / "runstate"), "up", "--nodes", "1", "--port", str(block.ports[0])]
        up = Program("up", command, tmp_path / "up.log", environ=environ(), directory=tmp_path)
        try:
            eventually(lambda: "Ctrl-C stops" in up.output(), within_seconds=60, what=up.log_tail)
            status = [binaries / "runstate", "status", "--data", tmp_path / ".runstate"]
            assert "leader" in run(status, tmp_path)
            assert up.terminate() == 0, up.log_tail()
        finally:
            up.close()


def test_the_wheel_installs_only_names_that_start_with_runstate(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        assert [name for name in archive.namelist() if not name.startswith("runstate")] == []


@pytest.fixture(scope="module")
def binaries_from_git(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` of a fresh environment that was installed from a git URL."""
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.invalid", "-c", "commit.gpgsign=false"]
    for arguments in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message", "source"]):
        run([*git, *arguments], source)
    return install(f"git+{source.as_uri()}", tmp_path_factory.mktemp("from_git"))


@pytest.mark.parametrize("installed", ["binaries", "binaries_from_git"])
@pytest.mark.parametrize("regular_packages", [True, False])
def test_a_project_keeps_its_own_api_cluster_and_statemachine_packages(
    request: pytest.FixtureRequest, tmp_path: Path, installed: str, regular_packages: bool
) -> None:
    binaries = request.getfixturevalue(installed)
    for package in ("api", "cluster", "statemachine"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "routes.py").write_text("mine = True")
        if regular_packages:
            (tmp_path / package / "__init__.py").touch()
    program = """
import api.routes, cluster.routes, statemachine.routes, runstate.testing
with runstate.testing.server():
    print(api.routes.mine, runstate.once(lambda: "done", name="x")())
"""
    assert run([binaries / "python", "-W", "error", "-c", program], tmp_path) == "True done\n"
    version = run(["env", "PYTHONPATH=.", binaries / "runstate", "--version"], tmp_path)
    assert version == f"runstate {__version__}\n"


@pytest.fixture(scope="module")
def hatchling(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install("hatchling", tmp_path_factory.mktemp("hatchling")) / "hatchling"


@pytest.mark.parametrize(("project", "sdk"), [(".", "sdk/"), ("sdk", "")])
def test_a_source_distribution_has_the_python_sdk_but_not_the_typescript_one(
    hatchling: Path, tmp_path: Path, project: str, sdk: str
) -> None:
    run([hatchling, "build", "-t", "sdist", "-d", tmp_path], ROOT / project)
    (sdist,) = tmp_path.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        names = [name.partition("/")[2] for name in archive.getnames()]
    assert f"{sdk}runstate/version.py" in names
    assert [name for name in names if name.startswith(f"{sdk}typescript/")] == []


def test_pip_adds_and_removes_the_server_beside_the_sdk(wheel: Path, sdk_wheel: Path, tmp_path: Path) -> None:
    python = [install(sdk_wheel, tmp_path) / "python", "-P", "-W", "error", "-c"]
    run([*python, "import runstate"], tmp_path)

    pip(["--python", "venv", "install", "--no-compile", wheel], tmp_path)
    program = "import runstate.testing\nwith runstate.testing.server(): print(runstate.__file__)"
    assert "site-packages/runstate/" in run([*python, program], tmp_path)
    program = "import runstate_api, runstate; print(runstate.__file__)"
    assert "site-packages/runstate_bundled/" in run([*python, program], tmp_path)

    run([sys.executable, "-m", "pip", "--python", "venv", "uninstall", "--yes", "runstate-cluster"], tmp_path)
    run([*python, "import runstate.testing"], tmp_path)


def test_uv_keeps_the_sdk_when_it_removes_development_dependencies(
    wheel: Path, sdk_wheel: Path, tmp_path: Path
) -> None:
    # Without the dependencies of the wheels, uv needs no index.
    (tmp_path / "pyproject.toml").write_text("""
        [project]
        name = "app"
        version = "1"
        requires-python = ">=3.11"
        [tool.uv]
        dependency-metadata = [{ name = "runstate-cluster" }, { name = "runstate-cluster-sdk" }]
    """)
    uv = [sys.executable, "-m", "uv", "--offline", "--no-cache"]
    for arguments in (["add", sdk_wheel], ["add", "--dev", wheel], ["sync", "--no-dev"]):
        run([*uv, *arguments, "--python", sys.executable], tmp_path)
    (installed,) = tmp_path.glob(".venv/lib/*/site-packages")
    assert shipped(installed / "runstate") == files(sdk_wheel)
    assert not (installed / "runstate_api").exists()
