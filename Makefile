# All targets are idempotent. Run `make` to list them.
SHELL := /bin/bash
export PATH := $(PATH):$(HOME)/.cargo/bin
PLUGIN := weaveworks/net-plugin:latest
HOSTS ?= 3
# Not called LAB: that variable names the lab, and must reach the scripts unchanged.
LAB_SH := tests/lab/lab.sh
# Runs a stage and reports its duration.
PART := .ci/part.sh
# Runs each argument, a list of targets, in a make of its own, all at the same time.
PARALLEL := .ci/parallel.sh
# The same, but one after another, and keeps the results in target/results/.
RECORD := .ci/record.sh
# What upgrade-test starts from. People run this version, so it never moves merely to make the test
# pass: a failure means that their upgrade would fail too.
PREVIOUS_RELEASE := f0543944
# The earlier versions whose stored data must open too.
EARLIER_RELEASES := 0c15458a 766e36a1
# The Cargo profile of the tests, and of the plugin in the targets that share their build.
TEST_PROFILE = $(or $(PROFILE),dev)
# Tests that need root are marked as ignored, and so are those that only run by hand.
SELECTED_TESTS := --skip manual_ $(if $(filter 0,$(shell id -u)),--include-ignored)
FAIL_ON_PANIC := --config 'target."cfg(unix)".runner=["$(CURDIR)/.ci/fail_on_panic.sh"]'
# Runs the tests that these arguments of cargo select. nextest gives each a process. Without it, they
# must take turns, because the child process of one test keeps the sockets of another
# open until it calls exec.
ifneq ($(shell command -v cargo-nextest),)
RUN_TESTS = cargo nextest run --locked --cargo-profile $(TEST_PROFILE) $(FAIL_ON_PANIC) $(1) -- $(SELECTED_TESTS)
else
RUN_TESTS = cargo test --locked --no-fail-fast --profile $(TEST_PROFILE) $(FAIL_ON_PANIC) $(1) -- $(SELECTED_TESTS) --test-threads 1
endif
# The thousands of small unit tests compile four times faster unoptimised. With PROFILE=dev, they share
# the libraries of the plugin instead.
PACKAGES := weave-net $(patsubst crates/%,weave-%,$(wildcard crates/*))
UNIT_TESTS = --lib $(if $(filter-out dev,$(TEST_PROFILE)),$(PACKAGES:%=--config profile.$(TEST_PROFILE).package.%.opt-level=0))

# make would expand `$` in a password, and show it in the process list for the whole build.
DAEMON_SETTINGS := $(filter-out WEAVE_LAB_%,$(filter SETTINGS EXTRA_ARGS WEAVE_% IPALLOC_%,$(.VARIABLES)))
ifneq ($(findstring command line,$(foreach name,$(DAEMON_SETTINGS),$(origin $(name)))),)
$(error make takes no settings. After `make install`, run: weave launch HOST...)
endif

.PHONY: help root deps demo-deps kernel-deps release-deps test-deps long-deps plugin install uninstall release push quick check findings-index unit-tests integration-tests engines lab-test own-engine-test test test-all simulation-test page-test upgrade-test kernel-test vm-test chaos-test chaos-fresh chaos-self-check release-check minor-release-check bench fuzz lab lab-down demo

# A target's comment is its help text. HELP_GROUPS orders the list, and any other target comes last.
HELP_GROUPS := 'Start here:demo quick test install' \
  'Build and release:deps test-deps long-deps release-deps plugin uninstall release push' \
  'Check a change:check test-all lab-test own-engine-test page-test lab lab-down' \
  'Long checks:simulation-test upgrade-test kernel-test vm-test chaos-test chaos-fresh chaos-self-check fuzz bench release-check minor-release-check'

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1\t/p' $(MAKEFILE_LIST) | awk -F '\t' ' \
	  function show(name) { printf "  %-20s %s\n", name, text[name]; delete text[name] } \
	  BEGIN { for (count = 1; count < ARGC; count++) group[count] = ARGV[count]; ARGC = 1 } \
	  { text[$$1] = $$2 } \
	  END { for (i = 1; i < count; i++) { split(group[i], part, ":"); print part[1] ":"; \
	          n = split(part[2], names, " "); for (j = 1; j <= n; j++) show(names[j]); print "" } \
	        print "Other:"; for (name in text) show(name) }' $(HELP_GROUPS)

# Fails before a long build instead of after it.
root:
	@[[ $$EUID == 0 ]] || { echo "make $(MAKECMDGOALS) must run as root" >&2; exit 1; }

deps: ## install build and runtime dependencies (Debian)
	@rootfs-build/deps.sh

demo-deps:
	@rootfs-build/deps.sh demo

kernel-deps:
	@rootfs-build/deps.sh kernels

release-deps: ## also install the tools that make release needs
	rootfs-build/deps.sh release

test-deps: ## also install test dependencies
	@$(PART) dependencies rootfs-build/deps.sh tests

long-deps: test-deps ## also install the dependencies of the checks that make test leaves out
	@$(PART) 'further dependencies' rootfs-build/deps.sh long

plugin: ## build the static binary and the bundle in plugin/ (PROFILE=dev skips optimisation)
	@$(PART) 'build of the plugin' rootfs-build/build.sh

# With BINARY=, installs a prebuilt binary without compiling.
install: root $(if $(BINARY),,deps) plugin ## build and install the weave command with its manual
	install -D -m 755 plugin/rootfs/weave /usr/local/bin/weave
	/usr/local/bin/weave manual /usr/local/share
	@[[ -z $${WEAVE_PASSWORD:-} ]] || echo "make has ignored WEAVE_PASSWORD, and has started nothing."
	@echo "To start Weave Net, run: weave launch HOST..."
	@echo "To upgrade a running plugin, run: weave launch"

uninstall: ## undo install
	rootfs-build/uninstall.sh
	rm -f /usr/local/bin/weave /usr/local/share/{man/man1/weave{,-*}.1,bash-completion/completions/weave,zsh/site-functions/_weave,fish/vendor_completions.d/weave.fish}

release: ## build the release artifacts in release/, for amd64 and arm64 (after make release-deps ARCH=... for the other one)
	rootfs-build/release.sh

push: plugin ## push the plugin to REGISTRY=host[:port]
	rootfs-build/push.sh "$(REGISTRY)" $(PLUGIN)

quick: ## check the formatting, and run the unit tests that need no root (TEST=part of a name)
	cargo fmt --all --check
	cargo test --locked --quiet --lib $(TEST)

check: ## check formatting, golden files, lints, documentation, dependencies and workflows
	@$(PART) formatting cargo fmt --all --check
	@$(PART) shellcheck nice .ci/shellcheck.sh
	@$(PART) 'golden files' .ci/golden_files.sh
	@$(PART) clippy nice cargo clippy --locked --all-targets -- -D warnings
	@$(PART) documentation env RUSTDOCFLAGS="-D warnings" nice cargo doc --locked --no-deps
	@$(PART) 'index of findings' sh -c '.ci/findings_index.sh | diff tests/findings/README.md - || { echo "run: make findings-index"; exit 1; }'
	@hash cargo-deny actionlint ruff || { echo "run: make test-deps" >&2; exit 1; }
	@$(PART) ruff ruff check --no-cache
	@$(PART) 'licences, bans and sources of dependencies' .ci/dependencies.sh
	@$(PART) workflows actionlint .github/workflows/*.yml

findings-index: ## regenerate tests/findings/README.md
	.ci/findings_index.sh >tests/findings/README.md

unit-tests:
	@$(PART) 'unit tests' $(call RUN_TESTS,$(UNIT_TESTS))

integration-tests:
	@$(PART) 'simulations, namespaces, processes' $(call RUN_TESTS,--test '*')

# The default engine, the oldest one, which a few cases prefer, and the real firewalld, ufw and cloud-init.
engines:
	@$(PART) 'download of the engines' sh -c 'for engine in $(or $(ENGINE),"" 20.10); do tests/lab/host/engines.sh "$$engine" || exit; done'
	@$(PART) 'download of the firewalls' tests/lab/host/firewalls.sh
	@$(PART) 'download of cloud-init' tests/lab/host/cloud_init.sh

lab-test: export PROFILE ?= dev
lab-test: $(if $(BUNDLE),,plugin) $(if $(TEST)$(filter core,$(CASES)),,engines) ## cases on real engines (TEST=part of a name, ENGINE=28|26|20.10|current|native, CASES=core|COMMIT, PROFILE=release)
	@$(PART) 'cases on real engines' tests/lab/run.sh $(TEST)

own-engine-test: export PROFILE ?= dev
own-engine-test: $(if $(BUNDLE),,plugin) ## follow the README on this machine's own Docker Engine, unless it has Weave Net
	@$(PART) "README on the machine's own engine" tests/own_engine.sh

# The lab cases mostly wait, so the Rust tests are built and run meanwhile.
test: export PROFILE ?= dev
test: root test-deps $(if $(BUNDLE),,plugin) ## the Rust tests with short simulations, and the core cases on real engines
	@BUNDLE=$${BUNDLE:-$$PWD/plugin} $(PARALLEL) 'unit-tests integration-tests' 'lab-test CASES=$(or $(CASES),core)'
	@echo 'make test: all tests passed.'

# Lab hosts share the machine's /usr/local, so none may run while the README installs into it.
test-all: export EFFORT ?= 1
test-all: root long-deps ## what CI runs: make test, make check, and the last commit's cases (CASES=all or another commit)
	@cases=$(or $(CASES),HEAD); $(PARALLEL) "own-engine-test test CASES=$$cases STAGE=1" check; code=$$?; \
	  $(PARALLEL) "lab-test CASES=$$cases STAGE=2 BUNDLE=$${BUNDLE:-$$PWD/plugin}" && exit $$code

# Not part of `make test-all`: it is a hundred times the effort of the simulations there.
simulation-test: export PROFILE ?= gate
simulation-test: export EFFORT ?= 100
simulation-test: ## run the simulations with all their seeds and peers (EFFORT=per cent of that)
	@$(PART) simulations $(call RUN_TESTS,--test '*_sim' --test ipam_years)

page-test: ## render the status page in Chromium; screenshots go to target/page
	cargo test --locked -p weave-net --lib status::tests -- --include-ignored --nocapture

upgrade-test: export FROM ?= $(PREVIOUS_RELEASE)
upgrade-test: $(if $(BUNDLE),,plugin) ## upgrade standalone hosts and a swarm, and reboot them (as root; FROM=git ref, or FROM_BINARY=its static binary; TEST=part of a name)
	tests/lab/upgrade.sh

# Not part of `make test-all`: it downloads three kernels, and is slow under emulation.
kernel-test: root kernel-deps ## run the kernel-facing tests on Debian's Linux 5.10, 6.1 and 6.12 in qemu (KERNEL=6.12, TEST=part of a name, BINARIES=prebuilt tests)
	@set -eo pipefail; \
	  binaries=$(if $(BINARIES),'$(BINARIES)',$$(cargo test --locked --lib --test netns --test tunnel_netns --no-run --message-format json-render-diagnostics | jq -r 'select(.profile.test).executable')); \
	  tests/vm/kernels.sh $$binaries

# Not part of `make test-all`: it takes an hour under emulation.
vm-test: ## test the plugin on stock Debian machines in qemu, amd64 and arm64 together (as root)
	tests/vm/run.sh

# Not part of `make test-all`: it runs for as long as it is given, and the timing of its faults varies.
chaos-test: $(if $(BUNDLE),,plugin) ## random operations and faults on four engines (as root; SEED=1 MINUTES=15 MODE=standalone|swarm ENGINE=20.10|26|28)
	python3 -m tests.chaos $(if $(SEED),--seed $(SEED)) $(if $(MINUTES),--minutes $(MINUTES)) $(if $(MODE),--mode $(MODE))

# Exit code 3 means that Docker itself broke, which says nothing about the plugin.
chaos-fresh: $(if $(BUNDLE),,plugin) ## chaos-test with a random seed, and up to two more if a run is inconclusive
	@for attempt in 1 2 3; do \
	  python3 -m tests.chaos --seed $$RANDOM $(if $(MINUTES),--minutes $(MINUTES)) $(if $(MODE),--mode $(MODE)); \
	  code=$$?; ((code == 3)) || exit $$code; done; \
	  echo 'chaos-fresh: all three runs were inconclusive' >&2; exit 3

chaos-self-check: $(if $(BUNDLE),,plugin) ## prove that every invariant of chaos-test can fail (as root)
	python3 -m tests.chaos --self-check

release-check: root long-deps ## check a release candidate: every lab case and the upgrade, with the release build or BINARY=, and the simulations
	@$(RECORD) lab-test upgrade-test $(EARLIER_RELEASES:%='upgrade-test FROM=%') 'simulation-test PROFILE=gate'

# vm-test would reuse the bundles of an earlier commit, and needs more than one BINARY. The datapath
# benchmark comes last, because it changes benches/RESULTS.md.
minor-release-check: root long-deps ## also for a minor release: the older engines, the virtual machines and the benchmarks
	rm -rf target/vm/bundles
	@$(RECORD) 'lab-test ENGINE='{26,20.10} 'vm-test BINARY=' 'bench NAME='{recovery,names,policy,publish,egress,datapath}

bench: root ## run a benchmark of benches/README.md (NAME=datapath, OTHER=another binary to compare with)
	@benches/run.sh $(or $(NAME),datapath) $(OTHER)

# The parsers have no unsafe code, and the address sanitiser would slow them severalfold. The copy of
# Cargo.lock selects their shipped versions. New inputs go to the first corpus, which git ignores.
fuzz: ## run each of FUZZ_TARGETS (all) for FUZZ_SECONDS (60), with at most 1 s per input
	@command -v cargo-fuzz >/dev/null || cargo install --locked cargo-fuzz
	cp Cargo.lock fuzz/
	cd fuzz && for target in $(or $(FUZZ_TARGETS),$$(cargo fuzz list)); do \
	  mkdir -p "target/corpus/$$target"; \
	  cargo fuzz run --sanitizer none "$$target" {target/,}"corpus/$$target" -- -timeout=1 -max_len=65535 -max_total_time=$(or $(FUZZ_SECONDS),60) || exit 1; done

lab: export PROFILE ?= dev
lab: plugin ## start a local lab of HOSTS engines with the plugin
	$(LAB_SH) up $(HOSTS)
	$(LAB_SH) image
	$(LAB_SH) plugin all install WEAVE_PEERS="$(foreach n,$(shell seq $(HOSTS)),192.168.77.$(n))"
	@$(LAB_SH) ps
	@echo "a shell on host 1: $(LAB_SH) shell 1     everything else: $(LAB_SH) help     stop: make lab-down"

lab-down: ## stop the lab and delete its state
	$(LAB_SH) down

demo: export PROFILE ?= dev
demo: root demo-deps plugin ## run the README's quick start on two Docker Engines on this machine
	@tests/lab/demo.sh
