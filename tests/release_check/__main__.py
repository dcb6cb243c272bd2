"""Runs the checks that the gate leaves out, and records them in docs/development/verification.md.

Needs root, and a working tree without uncommitted changes to the product. A check that has passed
with the current product is skipped, so an interrupted run can be repeated.
BUNDLE selects a bundle that was built from this commit.
Exit code 0: no selected check has failed; 1: some have; 2: the checks could not be run.
"""

import argparse
import datetime
import fcntl
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from ..chaos.lab import REPOSITORY
from . import page
from .checks import all_checks

RESULTS = Path(__file__).with_name("results.json")
PAGE = REPOSITORY / "docs/development/verification.md"
LOGS = REPOSITORY / "target/release-check"
# The files from which the plugin is built.
PRODUCT = ["src", "Cargo.toml", "Cargo.lock", "config.json", ".cargo", "rust-toolchain.toml"]
# These would narrow a check, or make it test something else. make passes its variables in MAKEFLAGS.
OVERRIDES = """ARCH BINARIES BINARY BUNDLES CASES ENGINE FROM_BINARY GOLDEN KERNEL MAKEFLAGS MFLAGS
    OPTIONS PARTS TEST""".split()


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=REPOSITORY, capture_output=True, text=True)


def has_same_product(commit):
    return git("diff", "--quiet", commit, "--", *PRODUCT).returncode == 0


def update_results(checks, new):
    """Adds the `new` results, rewrites the page, and returns all results."""
    with open(RESULTS, "r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        results = json.load(file) | new

        file.seek(0)
        file.truncate()
        print(json.dumps(results, indent=2, sort_keys=True), file=file)
        PAGE.write_text(page.render(checks, results))
    return results


def run(check, commit, bundle):
    """Runs a check, and returns its result."""
    log = LOGS / f"{check.name}.log"
    print(f"{check.name}: running; the output goes to {log}")

    # A lab's name becomes part of the names of devices and cgroups.
    lab = check.name.replace(".", "").replace("standalone", "alone")
    environment = {name: value for name, value in os.environ.items() if name not in OVERRIDES}
    environment |= {"BUNDLE": str(bundle), "LAB": lab, "PROFILE": "release"} | check.environment
    with open(log, "w") as output:
        process = subprocess.run(
            check.command,
            shell=True,
            cwd=REPOSITORY,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
        )

    return {
        "commit": commit,
        "date": datetime.date.today().isoformat(),
        "kernel": platform.release().partition("-")[0],
        "passed": process.returncode == 0,
        "summary": " ".join(check.summarise(log.read_text(errors="replace")).split()),
    }


def refuse(reason):
    print(f"release-check: {reason}", file=sys.stderr)
    return 2


def main():
    parser = argparse.ArgumentParser(prog="python3 -m tests.release_check", description=__doc__)
    parser.add_argument("patterns", nargs="*", help="run only the checks whose name contains one")
    patterns = parser.parse_args().patterns or [""]
    sys.stdout.reconfigure(line_buffering=True)

    checks = all_checks()
    selected = [check for check in checks if any(pattern in check.name for pattern in patterns)]
    if not selected:
        return refuse(f"no check matches; the checks are {', '.join(c.name for c in checks)}")
    if not has_same_product("HEAD"):
        return refuse(f"commit the changes to {', '.join(PRODUCT)} first")

    commit = git("rev-parse", "--short=8", "HEAD").stdout.strip()
    LOGS.mkdir(parents=True, exist_ok=True)

    # Some checks rebuild plugin/, one of them for another architecture.
    with tempfile.TemporaryDirectory(dir=LOGS) as bundle:
        shutil.copytree(os.environ.get("BUNDLE") or REPOSITORY / "plugin", bundle, dirs_exist_ok=True)
        return run_all(checks, selected, commit, bundle)


def run_all(checks, selected, commit, bundle):
    """Runs those of the `selected` checks that are due, and returns the exit code."""
    failed = []
    for check in selected:
        previous = update_results(checks, {}).get(check.name)
        if previous and previous["passed"] and has_same_product(previous["commit"]):
            print(f"{check.name}: has passed at {previous['commit']}")
            continue
        if check.needs and not os.environ.get(check.needs):
            print(f"{check.name}: skipped, because {check.needs} is not set")
            continue

        result = run(check, commit, bundle)
        if not has_same_product(commit):
            return refuse(f"the product has changed during {check.name}, whose result is dropped")

        update_results(checks, {check.name: result})
        print(f"{check.name}: {'passed' if result['passed'] else 'FAILED'} {result['summary']}")
        if not result["passed"]:
            failed.append(check.name)

    if failed:
        print(f"release-check: failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
