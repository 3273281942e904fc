"""Install the newest release of each framework of `frameworks.md`, in an environment of its own.

    python -m tests.frameworks.environments install   replace the environments in the directory FRAMEWORKS

The frameworks conflict with each other and with the pins. The tests use these environments if the variable FRAMEWORKS
is set, as in `make test-frameworks`. The environments lack the SDKs, which the tests take from the source tree.
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from chaos.harness import node_sdk
from tests.sdk.support import pythons
from tests.source_files import ROOT

# The keys are the titles of the recipes.
PYTHON_PACKAGES = {
    "OpenAI Agents SDK": "openai-agents",
    "pydantic-ai": "pydantic-ai-slim[openai]",
    "LangGraph": "langgraph langchain-openai",
    "LiteLLM": "litellm",
    "CrewAI": "crewai",
    "Agno": "agno openai",
    "DSPy": "dspy litellm",
    "AutoGen": "autogen-agentchat autogen-ext[openai]",
    "Strands": "strands-agents[openai]",
    "smolagents": "smolagents[openai]",
    "LlamaIndex": "llama-index-core llama-index-llms-openai",
    "Google ADK": "google-adk",
    "mini-swe-agent": "mini-swe-agent",
}
NODE_PACKAGES = {
    "AI SDK": "ai @ai-sdk/openai @ai-sdk/mcp zod",
    "LangChain.js": "langchain @langchain/openai @langchain/core zod",
    "Mastra": "@mastra/core zod",
}
# This recipe is in `endpoint.md`. Its package includes Claude Code.
ENDPOINT_PACKAGES = {"Claude Agent SDK": "claude-agent-sdk"}
# `test_limiters.py` loads and bundles these.
LIMITER_PACKAGES = {"Limiters": "@langchain/openai @langchain/core p-limit p-queue bottleneck next react react-dom"}
# `test_chat_libraries.py` bundles a page for each of these libraries, and `test_next_chat.py` builds the guide's chat.
CHAT_PACKAGES = {
    "Chat libraries": "@ai-sdk/react @ag-ui/client @assistant-ui/react @assistant-ui/react-ag-ui "
    "@copilotkit/react-core react react-dom zod "
    "next hono openai typescript @types/react @types/node @pydantic/genai-prices"
}
# These frameworks do not support the Python of the server.
OLDER_PYTHONS = {"CrewAI": "3.13"}
DIRECTORY = os.environ.get("FRAMEWORKS", "")


def folder_of(title: str) -> Path:
    return Path(DIRECTORY, title.lower().replace(" ", "-")).absolute()


def interpreter_of(title: str) -> Path:
    release = OLDER_PYTHONS.get(title)
    interpreter = pythons.found(release) if release else Path(sys.executable)
    if interpreter is None:
        sys.exit(f"{title} needs Python {release}. Put python{release} on PATH.")
    return interpreter


def install_python(title: str, packages: list[str]) -> dict[str, str]:
    """Create a virtual environment, and return the versions of the packages."""
    folder = folder_of(title)
    uv = [sys.executable, "-m", "uv"]
    target = ["--python", str(folder)]
    sdk_dependencies = ["--requirements", str(ROOT / "sdk/pyproject.toml"), "--extra", "llm"]
    subprocess.run([*uv, "venv", "--quiet", "--python", str(interpreter_of(title)), str(folder)], check=True)
    subprocess.run([*uv, "pip", "install", "--quiet", *target, *sdk_dependencies, *packages], check=True)
    installed = json.loads(subprocess.check_output([*uv, "pip", "list", "--quiet", *target, "--format", "json"]))
    names = [package.partition("[")[0] for package in packages]
    return {each["name"]: each["version"] for each in installed if each["name"] in names}


def install_node(title: str, packages: list[str]) -> dict[str, str]:
    """Create an npm project, and return the versions of the packages."""
    folder = folder_of(title)
    folder.mkdir(parents=True)
    (folder / "package.json").write_text('{ "private": true }\n')
    node_sdk.npm("install", "--ignore-scripts", *packages, cwd=folder)
    installed = json.loads(node_sdk.npm("ls", "--json", cwd=folder))["dependencies"]
    return {name: installed[name]["version"] for name in packages}


def install_all() -> None:
    installers = {
        install_python: PYTHON_PACKAGES | ENDPOINT_PACKAGES,
        install_node: NODE_PACKAGES | LIMITER_PACKAGES | CHAT_PACKAGES,
    }
    for install, frameworks in installers.items():
        for title, packages in frameworks.items():
            shutil.rmtree(folder_of(title), ignore_errors=True)
            versions = install(title, packages.split())
            print(f"{title}:", ", ".join(f"{name} {version}" for name, version in versions.items()), flush=True)


def main(task: str) -> str | None:
    """Run a task, and return the error message if it cannot run."""
    if task != "install" or not DIRECTORY:
        return __doc__
    if problem := node_sdk.node_problem():
        return problem
    install_all()
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]) if len(sys.argv) == 2 else __doc__)
