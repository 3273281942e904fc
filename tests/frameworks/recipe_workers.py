"""Run a recipe of `frameworks.md`, or a file that its table links to, as a worker process.

`make test-frameworks` runs all recipes, in the environments of `environments.py`. Other runs use those in `PINNED`.
"""

import re
import shutil
import sys
from contextlib import ExitStack, closing

import pytest

from chaos.harness.builds import tree_environ
from chaos.harness.node_sdk import NAME, PACKAGE, ensure_built, node_problem
from ops.docgen.pages import DOCS
from tests.frameworks.conftest import GUIDE
from tests.frameworks.environments import DIRECTORY, NODE_PACKAGES, PYTHON_PACKAGES, folder_of
from tests.integration.support.doc_examples import Block, compile_typescript
from tests.quiet import MOCK_HOST, showing_warnings
from tests.source_files import ROOT
from tests.typescript.peers import Peer

PINNED = ("OpenAI Agents SDK", "pydantic-ai", "LangGraph", "LiteLLM", "AI SDK")
TITLES = (*PYTHON_PACKAGES, *NODE_PACKAGES) if DIRECTORY else PINNED
_FILE_ROW = re.compile(r"^\| \[(.+?)\]\((\S+\.(?:py|ts))\)", re.MULTILINE)
FILES = {
    title: (DOCS / link).resolve() for title, link in _FILE_ROW.findall((DOCS / "frameworks.md").read_text("utf-8"))
}
OFFLINE = {
    "AGNO_TELEMETRY": "false",
    "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
    "CREWAI_DISABLE_TELEMETRY": "true",
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "MASTRA_OFFLINE": "true",
    "MASTRA_TELEMETRY_DISABLED": "true",
    "NEXT_TELEMETRY_DISABLED": "1",
}
EXPECTED_WARNINGS = (MOCK_HOST, "UserWarning: (Pydantic serializer|Resolved model)")

needs_environments = pytest.mark.skipif(not DIRECTORY, reason="only `make test-frameworks` installs this framework")


def shell_turn(command):
    return {"tool": "bash", "tool_arguments": {"command": command}, "repeat_tool": True}


def recipe_of(title):
    """Return a recipe's code. In Python, it also names its handler `handle`."""
    recipe = FILES[title].read_text("utf-8") if title in FILES else GUIDE[title][0].text
    if title in NODE_PACKAGES:
        return recipe.partition("const solve =")[0].removesuffix("export ")
    return f"{recipe}\nhandle = run_agent\n"


def write_worker(title, program, folder):
    """Write a program that runs in a framework's environment, and return its command."""
    write = _write_node_worker if title in NODE_PACKAGES else _write_python_worker
    return write(title, program, folder)


def _write_python_worker(title, program, folder):
    script = folder / "worker.py"
    script.write_text(program)
    return [str(folder_of(title) / "bin/python") if DIRECTORY else sys.executable, str(script)]


def _write_node_worker(title, program, folder):
    """Check the program's types too."""
    if problem := node_problem():
        pytest.skip(problem)
    ensure_built()
    pinned = PACKAGE / "node_modules"
    chosen = folder_of(title) / "node_modules" if DIRECTORY else pinned
    modules = folder / "node_modules"
    modules.mkdir()
    for package in {*chosen.iterdir(), pinned / "@pydantic"}:
        (modules / package.name).symlink_to(package)
    compile_typescript({"recipe": [Block("ts", f"// worker.ts\n{program}")]}, folder)
    (modules / NAME).unlink()
    copy_sdk(modules)
    return [shutil.which("node"), str(folder / "recipe/worker.js")]


def copy_sdk(modules):
    """Behind a link, the SDK would import its own development packages instead of the framework's."""
    ensure_built()
    shutil.copytree(PACKAGE / "dist", modules / NAME / "dist")
    shutil.copy(PACKAGE / "package.json", modules / NAME)


@pytest.fixture
def start_worker(tmp_path, memory, provider):
    settings = {
        "HOME": str(tmp_path),
        "PYTHONPATH": str(ROOT / "sdk"),
        "OPENAI_API_BASE": f"{provider.url}/v1",  # for LlamaIndex
        "GOOGLE_GEMINI_BASE_URL": provider.url,
        "GOOGLE_API_KEY": "test",
        "CLAUDE_CODE_TMPDIR": str(tmp_path),
        "ANTHROPIC_MODEL": "claude-haiku-4-5",
    }
    environ = showing_warnings(tree_environ() | memory.environ() | OFFLINE | settings)
    del environ["SSL_CERT_FILE"]  # google-genai rejects the empty one of `tree_environ`

    # Some clients demand a key. The provider's address stays, so that it would log a request.
    offline = {name: value for name, value in environ.items() if not name.startswith("RUNSTATE_")}
    offline |= {name: "none" for name in offline if name.endswith("_API_KEY")}

    def start(name, command, *, is_offline=False):
        given = offline if is_offline else environ
        worker = Peer(name, command, tmp_path / f"{name}.log", environ=given, directory=tmp_path)
        return stack.enter_context(closing(worker))

    with ExitStack() as stack:
        yield start
