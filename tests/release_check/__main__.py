"""Runs the checks that the gate leaves out, and records them in docs/development/verification.md.

Needs root, and a working tree without uncommitted changes. A check that has passed with the
current product is skipped, so an interrupted run can be repeated.
Exit code 0: no selected check has failed; 1: some have; 2: the checks could not be run.
"""

import argparse
import datetime
import fcntl
import os
import platform
import shutil
import subprocess
import sys
import tempfile

from ..chaos.lab import REPOSITORY
from . import page, results
from .checks import all_checks
from .results import git

PAGE = REPOSITORY / "docs/development/verification.md"
LOGS = REPOSITORY / "target/release-check"
# What the checks write.
OUTPUTS = [results.FILE, PAGE, REPOSITORY / "benches/RESULTS.*"]
# These would narrow a check, or make it test something else. make passes its variables in MAKEFLAGS.
OVERRIDES = """ARCH BINARIES BINARY BUNDLES CASES ENGINE FROM_BINARY GOLDEN KERNEL MAKEFLAGS MFLAGS
    OPTIONS PARTS TEST""".split()


def render(checks):
    return page.render(checks, results.load(), results.source_digest())


def is_checked_out(commit):
    """Whether the working tree is that of `commit`, apart from the OUTPUTS."""
    others = [".", *(f":!{path.relative_to(REPOSITORY)}" for path in OUTPUTS)]
    is_same = git("diff", "--quiet", commit, "--", *others).returncode == 0
    return is_same and not git("ls-files", "--others", "--exclude-standard").stdout


def clean_environment():
    environment = {name: value for name, value in os.environ.items() if name not in OVERRIDES}
    return environment | {"PROFILE": "release"}


def build(bundle):
    """Builds the plugin from the working tree into `bundle`. Returns whether that succeeded."""
    # Other invocations also write to plugin/.
    with open(LOGS / "build.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if subprocess.run(REPOSITORY / "rootfs-build/build.sh", env=clean_environment()).returncode:
            return False
        shutil.copytree(REPOSITORY / "plugin", bundle, dirs_exist_ok=True)
    return True


def run(check, commit, bundle):
    """Runs a check, and returns its result."""
    log = LOGS / f"{check.name}.log"
    print(f"{check.name}: running; the output goes to {log}")

    # A lab's name becomes part of the names of devices and cgroups.
    lab = check.name.replace(".", "").replace("standalone", "alone")
    environment = clean_environment() | {"BUNDLE": str(bundle), "LAB": lab} | check.environment
    source = results.source_digest()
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

    return results.Run(
        check=check.name,
        commit=commit,
        source=source,
        date=datetime.date.today().isoformat(),
        kernel=platform.release().partition("-")[0],
        passed=process.returncode == 0,
        figures=check.read(log.read_text(errors="replace")),
    )


def refuse(reason):
    print(f"release-check: {reason}", file=sys.stderr)
    return 2


def main():
    parser = argparse.ArgumentParser(prog="python3 -m tests.release_check", description=__doc__)
    parser.add_argument("patterns", nargs="*", help="run only the checks whose name contains one")
    parser.add_argument("--render", action="store_true", help="only rewrite the page")
    parser.add_argument("--check-page", action="store_true", help="fail if the page is out of date")
    arguments = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)

    checks = all_checks()
    if arguments.check_page:
        if PAGE.read_text() != render(checks):
            return refuse(f"{PAGE.name} is out of date: run `make verification-page`")
        return 0

    if foreign := results.foreign_commits(results.load()):
        return refuse(
            f"{', '.join(foreign)} not found in the history of HEAD: fetch all of it, or remove "
            f"those runs from {results.FILE.name} and repeat them"
        )
    if arguments.render:
        PAGE.write_text(render(checks))
        return 0

    patterns = arguments.patterns or [""]
    selected = [check for check in checks if any(pattern in check.name for pattern in patterns)]
    if not selected:
        return refuse(f"no check matches; the checks are {', '.join(c.name for c in checks)}")
    if not is_checked_out("HEAD"):
        return refuse("commit or remove the changes that `git status` lists")

    commit = git("rev-parse", "--short=8", "HEAD").stdout.strip()
    LOGS.mkdir(parents=True, exist_ok=True)

    # Some checks rebuild plugin/, one of them for another architecture.
    with tempfile.TemporaryDirectory(dir=LOGS) as bundle:
        if not build(bundle):
            return refuse("failed to build the plugin")
        return run_all(checks, selected, commit, bundle)


def run_all(checks, selected, commit, bundle):
    """Runs those of the `selected` checks that are due, and returns the exit code."""
    failed = []
    for check in selected:
        previous = results.latest(results.load()).get(check.name)
        if previous and previous.passed and previous.source == results.source_digest():
            print(f"{check.name}: has passed at {previous.commit}")
            continue
        if check.needs and not os.environ.get(check.needs):
            print(f"{check.name}: skipped, because {check.needs} is not set")
            continue

        result = run(check, commit, bundle)
        is_unchanged = is_checked_out(commit)
        if is_unchanged or not result.passed:
            results.append(result)
            PAGE.write_text(render(checks))
        if not is_unchanged:
            return refuse(f"files have changed during {check.name}, so only a failure is recorded")

        print(f"{check.name}: {'passed' if result.passed else 'FAILED'} {result.figures}")
        if not result.passed:
            failed.append(check.name)

    if failed:
        print(f"release-check: failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
