"""Install each of the other systems in an environment of its own, because their dependencies conflict."""

import json
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from ops.bench.framework.paths import ROOT

# Curator must send no telemetry, and neither it nor its libraries may download anything.
OFFLINE = {
    "TELEMETRY_ENABLED": "false",
    "CURATOR_VIEWER": "0",
    "CURATOR_DISABLE_RICH_DISPLAY": "1",
    "HF_HUB_OFFLINE": "1",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "LITELLM_LOCAL_ANTHROPIC_BETA_HEADERS": "True",
    "LITELLM_LOCAL_BLOG_POSTS": "True",
}


@dataclass(frozen=True)
class Peer:
    """Another system. `name` is that of its program and its environment, and its own package comes first."""

    name: str
    packages: tuple[str, ...]
    python_release: str = sys.executable

    @property
    def folder(self) -> Path:
        return ROOT / "build/bench" / self.name

    def install(self) -> str:
        """Install the newest release unless the environment has one, and return its version."""
        uv = [sys.executable, "-m", "uv", "--quiet", "--no-python-downloads"]
        target = f"--python={self.folder}"
        if not self.folder.exists():
            subprocess.run([*uv, "venv", "--no-project", f"--python={self.python_release}", self.folder], check=True)
        subprocess.run([*uv, "pip", "install", target, *self.packages], check=True)
        installed = json.loads(subprocess.check_output([*uv, "pip", "list", target, "--format=json"]))
        return next(str(each["version"]) for each in installed if each["name"] == self.packages[0])

    def environment(self) -> dict[str, str]:
        """Return its variables. Curator needs a tokenizer, of which LiteLLM has a copy."""
        packages = next(self.folder.glob("lib/*/site-packages"))
        return OFFLINE | {"TIKTOKEN_CACHE_DIR": str(packages / "litellm/litellm_core_utils/tokenizers")}


PEERS = {
    "Inspect AI": Peer("inspect", ("inspect-ai", "openai")),
    "DBOS": Peer("dbos", ("dbos", "psycopg[binary]", "openai", "sniffio")),
    "Curator": Peer("curator", ("bespokelabs-curator",), "3.12"),
}
