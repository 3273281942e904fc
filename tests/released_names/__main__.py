"""Print the names of this build in the format of `names.json`. See ops/RELEASING.md."""

import json

from tests.released_names.current import current_names

lines = (f"{json.dumps(group)}: {json.dumps(names)}" for group, names in current_names().items())
print("{", ",\n".join(lines), "}", sep="\n")
