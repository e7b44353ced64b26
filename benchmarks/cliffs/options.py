"""The command-line options that choose the servers and the rows of a benchmark."""

import argparse
import os
import shutil
import sys

from benchmarks.cliffs.servers import Program
from benchmarks.programs import NotInstalled, commit_folder

THIS_BUILD = (sys.executable, "-m", "comity")


def build(name: str) -> Program:
    """Return the command that runs a `comity` program, or else a commit of this repository."""
    if path := shutil.which(name):
        return (os.path.abspath(path),)
    try:
        folder = commit_folder(name)
    except NotInstalled as missing:
        raise argparse.ArgumentTypeError(f"no such program, and no {missing}") from None
    return ("env", f"PYTHONPATH={folder / 'src'}:{folder / 'packages'}", *THIS_BUILD)


def argument_parser(name: str, description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the shared options, for the benchmark in the module `name`."""
    parser = argparse.ArgumentParser(
        prog=f"python -m {name}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--comity",
        type=build,
        default=THIS_BUILD,
        metavar="BUILD",
        help="a comity program or a commit (default: this checkout)",
    )
    parser.add_argument("--base-port", type=int, default=17000, help="the first of 600 ports on 127.0.0.1")
    parser.add_argument("--only", default="", metavar="REGEX", help="run the rows that match")
    parser.add_argument("--no-peers", action="store_true", help="leave out Kvrocks and Valkey")
    return parser
