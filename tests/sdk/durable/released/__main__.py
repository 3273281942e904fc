"""Store the histories of the release that is checked out: `python -m tests.sdk.durable.released`."""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

import runstate
import runstate_statemachine
from chaos.harness.builds import ROOT
from tests.sdk.durable.released import archives


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--number", type=int, metavar="N", help="write VERSION-N.zip, a further archive of a release")
    parser.add_argument("--same-programs", action="store_true", help="allow the programs of an earlier archive")
    return parser.parse_args()


def main():
    """Write the archive. Return an error message if this tree must not."""
    arguments = parse_arguments()
    suffix = "" if arguments.number is None else f"-{arguments.number}"
    archive = archives.FOLDER / f"{runstate.__version__}{suffix}.zip"
    if archive.exists():
        return f"{archive} exists, and a release's histories never change. Check out the new release's commit."
    if changed := git("status", "--porcelain", "--", "sdk", "api", "cluster", "statemachine"):
        return f"only released code may record histories, but these files differ from the commit:\n{changed}"
    if not all(Path(each.__file__).is_relative_to(ROOT) for each in (runstate, runstate_statemachine)):
        return f"{sys.executable} imports runstate from another tree. Run `make install`, and use .venv/bin/python."
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        archives.copy_programs(folder)
        if not arguments.same_programs and (earlier := archives.find_same_program(folder)):
            return (
                f"a program is the same as in {earlier}.zip, so it covers nothing that was added since. Extend both "
                "programs, or pass --same-programs if this release adds nothing to that SDK's durable jobs."
            )
        (folder / "commit").write_text(git("rev-parse", "HEAD"))
        for worker in archives.WORKERS:
            archives.record(folder, worker)
        archives.pack(folder, archive)
    print(f"wrote {archive}, {archive.stat().st_size:,} bytes")
    return None


if __name__ == "__main__":
    sys.exit(main())
