"""List the public names of the TypeScript SDK."""

import json
import subprocess

from chaos.harness import node_sdk


def typescript_names():
    """Return the exported values and types, and the members of each type."""
    node_sdk.ensure_installed()
    command = ["node", str(node_sdk.PACKAGE / "scripts/exported-names.js")]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
