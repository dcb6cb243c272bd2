# All targets are idempotent. Run `make` to list them.
SHELL := /bin/bash
export PATH := $(PATH):$(HOME)/.cargo/bin
PLUGIN := weaveworks/net-plugin:latest
HOSTS ?= 3
# Not called LAB: that variable names the lab, and must reach the scripts unchanged.
LAB_SH := tests/lab/lab.sh
# A Docker API client for the proxy cases.
BOLLARD := tests/lab/clients/bollard
# Runs a stage and reports its duration.
PART := tests/part.sh
# Runs each argument, a list of targets, in a make of its own, all at the same time.
PARALLEL := tests/parallel.sh
# Lint and test builds yield the CPU to the plugin build, which takes longest.
BUILD := nice cargo
# Without root, the tests that need it are reported as ignored.
ROOT_TESTS := $(if $(filter 0,$(shell id -u)),--features root-tests)
# Until it calls exec, the child process of one test keeps the sockets and TAP devices of another open.
export RUST_TEST_THREADS := 1
UNIT := test --locked $(ROOT_TESTS) --lib --config profile.test.package.weave-net.opt-level=0
OTHERS := test --locked $(ROOT_TESTS) --bins --test '*'
# Builds the tests that these arguments of cargo select, and prints the paths of their binaries.
TEST_BINARIES = cargo $(1) --no-run --message-format json-render-diagnostics | jq -r 'select(.profile.test).executable'
# Benchmarks use the same target and flags as rootfs-build/build.sh.
TARGET = $(shell rustc -vV | sed -n 's/^host: //p')
AS_SHIPPED := RUSTFLAGS="-C target-feature=+crt-static"

# make would expand `$` in a password, and show it in the process list for the whole build.
DAEMON_SETTINGS := $(filter-out WEAVE_LAB_%,$(filter SETTINGS EXTRA_ARGS WEAVE_% IPALLOC_%,$(.VARIABLES)))
ifneq ($(findstring command line,$(foreach name,$(DAEMON_SETTINGS),$(origin $(name)))),)
$(error make takes no settings. After `make install`, run: WEAVE_PASSWORD='...' weave launch PEER...)
endif

.PHONY: help root deps demo-deps kernel-deps release-deps test-deps plugin install uninstall release push check findings-index unit unit-tests other-tests-build other-tests clients engines lab-test own-engine-test test test-all test-rest page-test upgrade-test kernel-test vm-test chaos-test chaos-self-check release-check lab lab-down demo figures bench bench-ipam bench-dns bench-names bench-mesh bench-multicast bench-crowd bench-policy bench-publish bench-recovery fuzz

help: ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1\t/p' $(MAKEFILE_LIST) | column -t -s $$'\t'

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

plugin: ## build the static binary and the bundle in plugin/ (PROFILE=quick skips optimisation)
	@$(PART) 'build of the plugin' rootfs-build/build.sh

# With BINARY=, installs a prebuilt binary without compiling.
install: root $(if $(BINARY),,deps) plugin ## build and install the weave command with its manual
	install -D -m 755 plugin/rootfs/weave /usr/local/bin/weave
	/usr/local/bin/weave manual /usr/local/share
	@[[ -z $${WEAVE_PASSWORD:-} ]] || echo "make has ignored WEAVE_PASSWORD, and has started nothing."
	@echo "To start Weave Net, run: WEAVE_PASSWORD='...' weave launch PEER..."
	@echo "To upgrade a running plugin, run: weave launch"

uninstall: ## undo install
	rootfs-build/uninstall.sh
	rm -f /usr/local/bin/weave /usr/local/share/{man/man1/weave{,-*}.1,bash-completion/completions/weave,zsh/site-functions/_weave,fish/vendor_completions.d/weave.fish}

release: ## build the release artifacts in release/, for amd64 and arm64 (after make release-deps ARCH=... for the other one)
	rootfs-build/release.sh

push: plugin ## push the plugin to REGISTRY=host[:port]
	rootfs-build/push.sh "$(REGISTRY)" $(PLUGIN)

check: ## check formatting, lints, documentation, dependencies and workflows
	@$(PART) formatting cargo fmt --check
	@$(PART) shellcheck nice tests/shellcheck.sh
	@$(PART) clippy $(BUILD) clippy --locked --all-targets -- -D warnings
	@$(PART) documentation env RUSTDOCFLAGS="-D warnings" $(BUILD) doc --locked --no-deps
	@$(PART) 'index of findings' sh -c 'tests/findings_index.sh | diff findings/README.md - || { echo "run: make findings-index"; exit 1; }'
	@hash cargo-deny actionlint || { echo "run: make test-deps" >&2; exit 1; }
	@$(PART) 'licences, bans and sources of dependencies' tests/dependencies.sh
	@$(PART) workflows actionlint .github/workflows/*.yml

findings-index: ## regenerate findings/README.md
	tests/findings_index.sh >findings/README.md

# The thousands of small unit tests compile four times faster unoptimised. The few long simulations
# stay optimised.
unit: unit-tests other-tests ## unit tests, simulations and tests in network namespaces (as root)

unit-tests:
	@$(PART) 'unit tests' cargo $(UNIT)

other-tests-build:
	@$(PART) 'build of the other tests' $(BUILD) $(OTHERS) --no-run

other-tests: other-tests-build
	@$(PART) 'simulations, namespaces, processes' cargo $(OTHERS) --no-fail-fast
	@$(PART) 'examples in the documentation' cargo test --locked $(ROOT_TESTS) --doc

clients:
	@$(PART) 'build of the client with bollard' cargo build --quiet --locked --manifest-path $(BOLLARD)/Cargo.toml --target-dir $(BOLLARD)/target

# The default engine, the oldest one, which a few cases prefer, and the real firewalld and ufw.
engines:
	@$(PART) 'download of the engines' sh -c 'for engine in $(or $(ENGINE),"" 20.10); do tests/lab/host/engines.sh "$$engine" || exit; done'
	@$(PART) 'download of the firewalls' tests/lab/host/firewalls.sh

# Prebuild the client only for a large run. A single case has time to build it.
lab-test: $(if $(BUNDLE),,plugin) $(if $(TEST)$(filter core,$(CASES)),,clients engines) ## tests on real engines (ENGINE=28|26|20.10|native, TEST=part of a name, CASES=core|rest)
	@$(PART) '$(strip $(CASES) cases on real engines)' tests/lab/run.sh $(TEST)

own-engine-test: $(if $(BUNDLE),,plugin) ## follow the README on this machine's own Docker Engine, unless it has Weave Net
	@$(PART) "README on the machine's own engine" tests/own_engine.sh

# The two long builds come first. The tests mostly wait, so they then all run at the same time.
test: root test-deps ## unit tests, simulations and the core cases on real engines
	@echo 'Building and running the tests. The first run takes 10 to 25 minutes on two cores.'
	@PROFILE=$(or $(PROFILE),quick) $(PARALLEL) other-tests-build plugin
	@PROFILE=$(or $(PROFILE),quick) $(PARALLEL) other-tests unit-tests 'lab-test CASES=core'
	@echo 'make test: all tests passed.'

test-all: export PROFILE ?= release
test-all: test test-rest ## all tests and lints, with the release build

# Lab hosts share the machine's /usr/local, so none may run while the README installs into it.
test-rest: root test-deps
	@$(MAKE) --no-print-directory own-engine-test; own=$$?; $(PARALLEL) 'lab-test CASES=rest' check && exit $$own

page-test: ## render the status page in Chromium; screenshots go to target/page
	cargo $(UNIT) status::tests -- --include-ignored --nocapture

upgrade-test: $(if $(BUNDLE),,plugin) ## upgrade three hosts one at a time under traffic (as root; FROM=git ref, or FROM_BINARY=its static binary)
	tests/lab/upgrade.sh

# Not part of `make test-all`: it downloads three kernels, and is slow under emulation.
kernel-test: root kernel-deps ## run the kernel-facing tests on Debian's Linux 5.10, 6.1 and 6.12 in qemu (KERNEL=6.12, TEST=part of a name, BINARIES=prebuilt tests)
	@set -eo pipefail; \
	  binaries=$(if $(BINARIES),'$(BINARIES)',$$($(call TEST_BINARIES,$(UNIT)) && $(call TEST_BINARIES,test --locked $(ROOT_TESTS) --test netns))); \
	  tests/vm/kernels.sh $$binaries

# Not part of `make test-all`: it takes an hour under emulation.
vm-test: ## test the plugin on stock Debian machines in qemu, amd64 and arm64 together (as root)
	tests/vm/run.sh

# Not part of `make test-all`: it runs for as long as it is given, and the timing of its faults varies.
chaos-test: $(if $(BUNDLE),,plugin) ## random operations and faults on four engines (as root; SEED=1 MINUTES=15 MODE=standalone|swarm ENGINE=20.10|26|28)
	python3 -m tests.chaos $(if $(SEED),--seed $(SEED)) $(if $(MINUTES),--minutes $(MINUTES)) $(if $(MODE),--mode $(MODE))

chaos-self-check: $(if $(BUNDLE),,plugin) ## prove that every invariant of chaos-test can fail (as root)
	python3 -m tests.chaos --self-check

release-check: export override PROFILE := release
release-check: root test-deps $(if $(BUNDLE),,plugin) ## run everything that test-all leaves out, and write docs/verification.md (ONLY=parts of names, ENGINE_29=its directory)
	@rootfs-build/deps.sh checks
	python3 -m tests.release_check $(ONLY)

figures: plugin ## compare performance with Docker's overlay driver
	tests/lab/measure/figures.sh
	tests/lab/measure/services_figures.sh

bench-ipam: ## benchmark address allocation and large IPAM rings (as root)
	$(AS_SHIPPED) cargo bench --locked --target $(TARGET) --bench ipam

bench-dns: ## benchmark DNS queries and record propagation (with dnsperf)
	$(AS_SHIPPED) cargo bench --locked --target $(TARGET) --bench dns

bench-names: plugin ## measure the cost of resolving names inside containers (as root; OTHER=another binary to compare with, CONTAINERS=500, PARTS=floods)
	tests/lab/measure/names.sh plugin/rootfs/weave $(OTHER)

bench-publish: plugin ## compare published ports and containers with one interface with Docker's (as root; ROUNDS=9, STARTS=40)
	tests/lab/measure/publish.sh plugin/rootfs/weave

bench-mesh: plugin ## measure the CPU and memory use of a large mesh (as root; OTHER=another binary to compare with, DAEMONS="10 50 100")
	tests/lab/measure/mesh.sh $(OTHER) plugin/rootfs/weave

bench-crowd: plugin ## measure the cost of many remote containers to one host (as root; OTHER=another binary to compare with, CONTAINERS="0 1000 10000 100000")
	tests/lab/measure/crowd.sh $(OTHER) plugin/rootfs/weave

bench-policy: plugin ## measure the cost of network policy (as root; OTHER=a binary without it to compare container starts with, CONTAINERS="10 100000")
	tests/lab/measure/policy.sh plugin/rootfs/weave $(OTHER)

bench-recovery: $(if $(BUNDLE),,plugin) ## measure failure detection and restart times, as stated in the documentation (as root, on an idle machine; OTHER=another binary to compare the pauses with)
	tests/lab/measure/recovery.sh $(OTHER)

bench-multicast: plugin ## count the packets sent for multicast and ARP, and measure the multicast rate with 2 and 20 hosts (as root; OTHER=another binary to compare with)
	tests/lab/measure/multicast.sh $(OTHER) plugin/rootfs/weave

# Also measures GotaTun, a Rust implementation of WireGuard, if it is on PATH.
bench: plugin ## compare with other container networks and write benches/RESULTS.md (as root; OTHER=another binary to compare with, OTHER_NAME=its commit, OPTIONS=--help)
	python3 -m benches.datapath plugin/rootfs/weave $(if $(OTHER),--other $(OTHER)) $(if $(OTHER_NAME),--other-name '$(OTHER_NAME)') $(OPTIONS)

# RUSTC_BOOTSTRAP lets the stable compiler accept the sanitiser's flags. The copy of Cargo.lock selects
# the shipped versions of the parsers. New inputs go to the first corpus, which git ignores.
fuzz: ## run each of FUZZ_TARGETS (all) for FUZZ_SECONDS (60), with at most 1 s per input
	@command -v cargo-fuzz >/dev/null || cargo install --locked cargo-fuzz
	cp Cargo.lock fuzz/
	cd fuzz && for target in $(or $(FUZZ_TARGETS),$$(cargo fuzz list)); do \
	  mkdir -p "target/corpus/$$target"; \
	  RUSTC_BOOTSTRAP=1 cargo fuzz run "$$target" {target/,}"corpus/$$target" -- -timeout=1 -max_len=65535 -max_total_time=$(or $(FUZZ_SECONDS),60) || exit 1; done

lab: plugin ## start a local lab of HOSTS engines with the plugin
	$(LAB_SH) up $(HOSTS)
	$(LAB_SH) image
	$(LAB_SH) plugin all install WEAVE_PEERS="$(foreach n,$(shell seq $(HOSTS)),192.168.77.$(n))"
	@$(LAB_SH) ps
	@echo "a shell on host 1: $(LAB_SH) shell 1     everything else: $(LAB_SH) help     stop: make lab-down"

lab-down: ## stop the lab and delete its state
	$(LAB_SH) down

demo: export PROFILE ?= quick
demo: root demo-deps plugin ## run the README's quick start on two Docker Engines on this machine
	@tests/lab/demo.sh
