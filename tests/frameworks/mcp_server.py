"""An MCP server whose one tool has an effect: `python -m tests.frameworks.mcp_server PORT`."""

import socket
import sys
from contextlib import contextmanager, suppress

from chaos.harness.builds import tree_environ
from chaos.harness.ports import PortBlock
from chaos.harness.processes import Program
from chaos.harness.waiting import eventually


@contextmanager
def serve(folder):
    """Yield the server's URL, and a function that returns the number of issues that it has opened."""

    def is_listening():
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return True

    with PortBlock() as block:
        port = block.ports[0]
        server = Program("mcp", [sys.executable, "-m", __name__, str(port)], folder / "mcp.log", environ=tree_environ())
        try:
            eventually(is_listening, within_seconds=60, what=server.log_tail)
            yield f"http://127.0.0.1:{port}/mcp", lambda: server.output().count("opening an issue")
        finally:
            server.close()


def create_issue(title: str) -> str:
    """Open an issue."""
    print("opening an issue", flush=True)
    return "opened"


if __name__ == "__main__":
    from mcp.server.mcpserver import MCPServer

    tracker = MCPServer("tracker")
    tracker.tool()(create_issue)
    tracker.run("streamable-http", host="127.0.0.1", port=int(sys.argv[1]))
