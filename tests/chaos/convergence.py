"""Deciding which violations last: checks are repeated until they pass or their time is up."""

import time
from dataclasses import dataclass

from .invariants import AVAILABILITY

# Seconds after which everything that is still violated counts as lasting. This catches a system
# that never settles although each single violation goes away in time.
SETTLE_TIMEOUT = 360


@dataclass
class Outcome:
    """The result of waiting for convergence."""

    # Seconds until the start of the last check.
    seconds: float
    # The violations that outlasted their limit, even if they went away afterwards.
    lasting: set
    # The violations of the last check, including those that were known before.
    remaining: set


def converge(lab, check, known=frozenset()):
    """Repeats `check`, which returns a set of violations, until none is left to wait for.

    A violation lasts if every check reports it for longer than its limit. Violations in `known`
    have been reported in an earlier round and are not waited for again.
    """
    start = time.monotonic()
    first_seen, lasting, logged = {}, set(), None
    while True:
        began = time.monotonic()
        violations = check()
        ended = time.monotonic()
        current = violations - known
        if current != logged:
            sample = "".join(f"\n    {violation}" for violation in sorted(current)[:20])
            lab.log(f"CHECK after {began - start:.0f} s: {len(current)} violations{sample}")
            logged = current

        # A check that could not inspect the hosts says nothing about the other violations.
        if not any(violation.invariant == AVAILABILITY for violation in current):
            first_seen = {v: since for v, since in first_seen.items() if v in current}
        for violation in current:
            # Measuring from the end of one check to the start of another keeps the time that the
            # checks take on a busy machine from counting against the daemon.
            age = began - first_seen.setdefault(violation, ended)
            if age >= violation.limit or began - start >= SETTLE_TIMEOUT:
                lasting.add(violation)
        if current <= lasting:
            return Outcome(began - start, lasting, violations)
        lab.sleep(min(5, 1 + (ended - start) / 20))
