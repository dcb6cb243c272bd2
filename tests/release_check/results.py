"""The record of all runs. A run is never overwritten, so a failure stays visible."""

import fcntl
import hashlib
import json
import subprocess
from dataclasses import asdict, dataclass
from pathlib import Path

from ..chaos.lab import REPOSITORY

FILE = Path(__file__).with_name("results.json")
# The files from which the plugin is built.
PRODUCT = ["src", "Cargo.toml", "Cargo.lock", "config.json", ".cargo", "rust-toolchain.toml"]


@dataclass
class Run:
    """One run of one check."""

    check: str
    commit: str
    # The `source_digest` of that commit.
    source: str
    date: str
    kernel: str
    passed: bool
    # What the check's `read` has found in its output.
    figures: dict
    # For a failure, its cause and what was done about it. This is the only field to edit by hand.
    explanation: str = ""


def load():
    """Returns all runs, oldest first."""
    with open(FILE) as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        return [Run(**run) for run in json.load(file)]


def append(run):
    """Adds a run. Several processes may do so at once."""
    with open(FILE, "r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        runs = json.load(file) + [asdict(run)]

        file.seek(0)
        file.truncate()
        print(json.dumps(runs, indent=2), file=file)


def latest(runs):
    """Returns the last run of each check, by its name."""
    return {run.check: run for run in runs}


def source_digest():
    """Identifies the PRODUCT in the working tree. It needs no history, which CI may not have."""
    digest = hashlib.sha256()
    for name in PRODUCT:
        for path in sorted([REPOSITORY / name, *(REPOSITORY / name).rglob("*")]):
            # Editors leave hidden files and backups.
            if path.is_file() and not path.name.startswith((".", "#")) and path.name[-1] != "~":
                digest.update(f"{path.relative_to(REPOSITORY)}\0".encode() + path.read_bytes())
    return digest.hexdigest()[:16]


def foreign_commits(runs):
    """Returns the recorded commits that are not in the history of HEAD."""
    commits = sorted({run.commit for run in runs})
    return [c for c in commits if git("merge-base", "--is-ancestor", c, "HEAD").returncode != 0]


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=REPOSITORY, capture_output=True, text=True)
