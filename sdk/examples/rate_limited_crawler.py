"""Any number of crawlers share one site and one rate limit of 8 pages per second.

    runstate up                                    # in one shell; paste its export lines into the others
    python sdk/examples/rate_limited_crawler.py    # in two or more other shells at once

Each page is fetched once across all crawlers, and only the crawler that fetches it takes a unit of the quota. When the
current window is used up, crawlers wait in FIFO order. Each crawler serves its own copy of a small test site.
Results are stored in the run. To crawl again, use a new run: put `RUNSTATE_RUN=second` before the command.
"""

import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

import runstate

PAGES = 32
fetched: list[str] = []


class Site(BaseHTTPRequestHandler):
    """A test site in which page n links to pages 2n and 2n + 1."""

    def do_GET(self) -> None:
        page = int(self.path.strip("/"))
        links = "".join(f'<a href="/{link}">' for link in (2 * page, 2 * page + 1) if link <= PAGES)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(links.encode())

    def log_message(self, *_: object) -> None:
        """Disable the access log, because the crawler prints each fetch."""


site = ThreadingHTTPServer(("127.0.0.1", 0), Site)
threading.Thread(target=site.serve_forever, daemon=True).start()


@runstate.once
@runstate.limit("site", max=8, per="second")
def links(path: str) -> list[str]:
    """Fetch a page and return its links."""
    with urlopen(f"http://127.0.0.1:{site.server_port}{path}") as response:
        html = response.read().decode()
    # Write the text and the newline together, so that output from different threads does not interleave.
    print(f"{time.strftime('%X')} crawler {os.getpid()} fetched {path}\n", end="", flush=True)
    fetched.append(path)
    return re.findall(r'href="([^"]+)"', html)


def main() -> None:
    known: set[str] = set()
    new = {"/1"}
    with ThreadPoolExecutor(8) as threads:
        while new:
            known |= new
            new = {link for found in threads.map(links, new) for link in found} - known
    print(f"crawler {os.getpid()} fetched {len(fetched)} of {len(known)} pages and has the results for all of them")


if __name__ == "__main__":
    main()
