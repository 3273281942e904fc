"""Print the SDK's warnings as TypeScript's default logger does. Python imports this module from PYTHONPATH at startup.

Without a handler, the SDK prints only some of them.
"""

import logging

handler = logging.StreamHandler()
handler.setLevel(logging.WARNING)
handler.addFilter(lambda record: record.name == "runstate")  # its children belong to the server
handler.setFormatter(logging.Formatter("runstate: %(message)s"))
logging.getLogger("runstate").addHandler(handler)
