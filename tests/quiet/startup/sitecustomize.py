"""Print the SDK's warnings as TypeScript's default logger does. Python imports this module from PYTHONPATH at startup.

Without a handler, the SDK prints only some of them.
"""

import logging

handler = logging.StreamHandler()
handler.setLevel(logging.WARNING)
handler.setFormatter(logging.Formatter("runstate: %(message)s"))
logging.getLogger("runstate").addHandler(handler)
