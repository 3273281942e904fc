"""The HTTP API of a node, the web console and the `runstate` command."""

import os
import sys

# The commands import private SDK modules, so they need the copy from their own wheel even if another SDK is installed.
_BUNDLED_SDK = os.path.join(os.path.dirname(os.path.dirname(__file__)), "runstate_bundled")
if os.path.isdir(_BUNDLED_SDK):
    sys.path.insert(0, _BUNDLED_SDK)
