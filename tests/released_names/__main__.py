"""Print the names of this build in the format of a baseline's file. See ops/RELEASING.md."""

import asyncio
import json

from tests.released_names.sdk import mcp_names, python_names
from tests.released_names.server import declared_names, served_names
from tests.released_names.typescript import typescript_names

groups = declared_names() | asyncio.run(served_names()) | python_names() | mcp_names() | typescript_names()
print("{", ",\n".join(f"{json.dumps(group)}: {json.dumps(names)}" for group, names in groups.items()), "}", sep="\n")
