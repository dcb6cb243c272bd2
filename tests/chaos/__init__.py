"""Random operations and random faults on real Docker Engines; see "Chaos test" in tests/README.md.

Each round runs Docker and `weave` commands (`workload`) on four lab hosts (`lab`, `cluster`) while
it injects faults (`faults`). Once all faults are reverted, the hosts are inspected (`snapshot`,
`probes`, `resources`) until all `invariants` hold again (`convergence`). `crashes` watches the
daemons throughout. Docker's own failures are either `excuses` or `breakdowns`. `runner` drives the
rounds, `report` summarises them, and `selfcheck` proves that every invariant can fail.
"""
