# Each target installs the packages and tools that it needs. docs/development/README.md describes the test levels.
SHELL := bash
.SHELLFLAGS := -o pipefail -c
TOOLS := target/tools/bin
export PATH := $(CURDIR)/$(TOOLS):$(PATH)
# The tests poll with fallible probes, and a backtrace for each error would be slow and long.
export RUST_LIB_BACKTRACE = 0
# Unit tests connect to their own servers on this machine.
TEST_NO_PROXY := localhost,127.0.0.0/8,::1,$(or $(NO_PROXY),$(no_proxy))

.PHONY: all help test planner simulation long lint lint-fuzz faults episodes replay core smoke e2e e2e-list e2e-setup kubeadm vm vm-arm64 arm64 macos demo verify root lab-setup lab lab-binaries site bench soak fuzz deny advisories dist clean-lab
# The recipes share cargo's lock and the machine's cores.
.NOTPARALLEL:

# A panic aborts the process, so the binary needs no unwind tables.
BUILD = RUSTFLAGS="-C force-unwind-tables=no" cargo build --target "$$(rustc --print host-tuple)" -p smartup

## Build: Build target/TRIPLE/release/smartup for this machine (default)
all:
	$(BUILD) --release

# Lists each target that follows a comment of the form `## Group: Description`.
help:
	@awk -F ': ' '/^## / { group = substr($$1, 4); text = substr($$0, length($$1) + 3); getline; sub(/:.*/, ""); \
		if (!(group in rows)) order[++count] = group; rows[group] = rows[group] sprintf("  %-14s %s\n", $$0, text) } \
		END { print "Usage: make [TARGET]"; for (i = 1; i <= count; i++) printf "\n%s:\n%s", order[i], rows[order[i]] }' Makefile

# `make core` runs the unit tests of the excluded crates.
WITHOUT_LAB = --workspace --exclude integration --exclude integration-k3s
QUICK = SIM_QUICK=1 PROPTEST_RNG_SEED=1
# Runs a test command, and fails if its filter selects no test.
require_tests = $(1) | awk '{ print; fflush() } /^running 0 tests/ { none = 1 } END { if (none) print "error: no test matches"; exit none }'
# By default, the update simulation runs only its basic scenarios, the fault sweeps use a tenth of their samples, and the
# property tests have a fixed seed. CI sets FULL=1, which adds the scenarios about safety.
## Test: Run the unit tests and both simulations (needs no root and no lab)
test: export NO_PROXY := $(TEST_NO_PROXY)
test:
	$(if $(FULL),,$(QUICK) )cargo test $(WITHOUT_LAB) -- --skip edge_cases:: --skip stored::full::$(if $(FULL),, --skip safety::)
	@$(if $(FULL),,echo "Not run: 'make test FULL=1' (the scenarios about safety, and larger samples)")
	@echo "Not run: 'make long' (the edge cases of updates, and kubeadm), 'make lint' (formatting and linters), 'make core' and 'make e2e' (the lab), 'make vm' (kernels and boot loaders)"

# A change of the planner recompiles only these crates. Incremental compilation would slow down the first `make test`.
INCREMENTAL = $(foreach crate,updates-planner updates-controller integration-simulation,--config profile.dev.package.$(crate).incremental=true)
# SCENARIOS="bad-kernel search" selects the scenarios whose names contain these words. SEEDS="7 8" selects random episodes.
# Without `-p smartup`, the dependencies would have fewer features, and Cargo would compile them again.
## Test: Run the named SCENARIOS and SEEDS of the update simulation, and the planner's unit tests
planner:
	$(if $(SCENARIOS),$(call require_tests,cargo test $(INCREMENTAL) --test updates -- $(subst -,_,$(SCENARIOS))))
	$(if $(SEEDS),SIM_SEEDS='$(SEEDS)' cargo test $(INCREMENTAL) --test updates -- --ignored --nocapture --exact episodes::named_seeds)
	$(QUICK) cargo test $(INCREMENTAL) -p smartup -p updates-planner --lib -- --quiet

# FILTER=WORD selects the tests whose names contain WORD.
## Test: Run the whole update simulation in an optimized build
simulation:
	$(call require_tests,cargo test --profile simulation -p integration-simulation --test updates -- $(FILTER))

## Test: Run the checks that are too slow for CI: the whole update simulation, the macOS client, and a life cycle on kubeadm (uses sudo)
long: simulation macos
	$(MAKE) kubeadm SUITES=life-cycle

## Check: Check the formatting, the features and the layout, and run ShellCheck and clippy
lint:
	cargo fmt --all --check
	.ci/check-features
	.ci/check-layout
	.ci/check-scripts
	cargo clippy --workspace --all-targets -- -D warnings
	cargo clippy --workspace --test '*' -- -D warnings

# integration/fuzz is a separate workspace, so this target checks all dependencies again.
## Check: Lint the fuzz targets
lint-fuzz:
	cp Cargo.lock integration/fuzz/
	cargo fmt --manifest-path integration/fuzz/Cargo.toml --check
	RUSTFLAGS='--cfg fuzzing' cargo clippy --manifest-path integration/fuzz/Cargo.toml -- -D warnings

# FILTER=WORD selects the tests whose names contain WORD.
## Test: Inject every fault at every position of the simulated operations
faults:
	SIM_ALL=1 cargo test --test scenarios -- --nocapture $(FILTER)

# SEED=N selects the first episode. SHRINK=TEXT shrinks only the failures whose names contain TEXT.
# KIND=Ordinary, OneBadVersion or Anything selects one kind of episode.
## Test: Run random episodes of simulated updates, and shrink their failures (EPISODES=100)
episodes:
	SIM_EPISODES=$(or $(EPISODES),100) SIM_SEED=$(or $(SEED),0) SIM_SHRINK='$(SHRINK)' SIM_KIND='$(KIND)' \
		cargo test --profile simulation -p integration-simulation --test updates -- --ignored --nocapture --exact episodes::search

CORE_TREES = debian13 images coredns $(if $(SMARTUP_LAB_K3S),,fastest)
# Without `-p smartup`, the dependencies would have fewer features, and Cargo would compile them again.
## Test: Run the lab's unit tests, and the core suite in the lab (uses sudo)
core: lab
	NO_PROXY='$(TEST_NO_PROXY)' cargo test -p smartup -p integration -p integration-k3s
	integration/scripts/prepare-lab $(CORE_TREES)
	cargo test --config 'target."cfg(unix)".runner = "integration/scripts/as-root"' --test core_suite -- --nocapture

## Test: Run the short list of end-to-end tests that CI runs (as root)
smoke: root lab
	integration/scripts/prepare-lab $(CORE_TREES)
	.ci/smoke

# FILTER=WORD selects the tests whose names contain WORD, and EXPR=FILTERSET takes a nextest filterset. SHARD=1/4 runs the first quarter.
# With SMARTUP_LAB_K3S, only the tests that support a real k3s run.
PROFILE ?= $(if $(SMARTUP_LAB_K3S),real-k3s,e2e)
E2E_TESTS = --profile $(PROFILE) --run-ignored all --lib --bins --test e2e --test ssh --test core_suite
# An unfiltered run ends with `make macos arm64`. Of several shards, only the first does.
E2E_SUBSET = $(FILTER)$(EXPR)$(SMARTUP_LAB_K3S)$(filter-out 1/%,$(SHARD))
## Test: Run the end-to-end tests in the lab (as root; FILTER=WORD selects tests)
e2e: e2e-setup
	cargo nextest run $(E2E_TESTS) $(if $(SHARD),--partition slice:$(SHARD)) $(if $(EXPR),--filterset '$(EXPR)') $(FILTER)
	$(if $(E2E_SUBSET),,$(MAKE) macos arm64)

## Test: List the end-to-end tests
e2e-list: $(TOOLS)/cargo-nextest
	cargo nextest list $(E2E_TESTS) --message-format oneline | cut -d ' ' -f 2

e2e-setup: root lab
	integration/scripts/setup e2e
	$(MAKE) --silent $(addprefix $(TOOLS)/,cargo-nextest nfpm helm mdbook lychee age age-keygen minio)
	integration/scripts/build-earlier-releases
	integration/scripts/prepare-lab debian13 plain debian12 testing debs images coredns $(if $(SMARTUP_LAB_K3S),,kubernetes kine fastest)

# SUITES selects among life-cycle, all and quorum.
## Test: Patch kubeadm clusters in the lab (uses sudo)
kubeadm: lab
	integration/scripts/setup kubeadm
	integration/scripts/prepare-lab debian13
	for suite in $(or $(SUITES),all quorum); do integration/kubeadm/run $$suite || exit; done

# FILTER=WORD selects the tests whose names contain WORD.
# SMARTUP_VM_IMAGE=FILE runs the tests for a cloud image instead. With SMARTUP_VM_RKE2=VERSION, the image gets its fixes as a node of RKE2.
## Test: Test kernels, boot loaders, power cuts and real fixes in a VM (as root)
vm: root lab
	integration/scripts/setup vm
	$(MAKE) --silent $(TOOLS)/nfpm
	integration/scripts/prepare-lab $(if $(SMARTUP_VM_IMAGE),,debian13 images coredns fastest) vm
	cargo build --workspace --bin boot-tool
	cargo test --test vm -- --nocapture --test-threads 1 $(if $(SMARTUP_VM_IMAGE),--ignored $(or $(FILTER),cloud_image),$(FILTER))

## Test: Boot kernels on trial in an emulated arm64 machine with UEFI (as root)
vm-arm64: root
	integration/scripts/setup vm-arm64
	rustup target add aarch64-unknown-linux-gnu
	RUSTFLAGS='-C target-feature=+crt-static' CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
		cargo build --locked --target aarch64-unknown-linux-gnu --target-dir target/arm64 -p integration-boot-tool
	integration/tests/vm/arm64/run target/arm64/vm target/arm64/aarch64-unknown-linux-gnu/debug/boot-tool

## Test: Build for arm64, and run the unit tests and a few commands under emulation
arm64: lab-binaries
	integration/scripts/setup arm64
	.ci/arm64

## Check: Type-check the macOS client
macos:
	.ci/check-macos

# integration/demo/run numbers the other steps.
demo: export SMARTUP_STEP = 1/5
## Lab: Show a cluster in containers (uses sudo; KEEP=1 keeps the cluster)
demo: lab
	@integration/demo/run $(if $(KEEP),--keep)

## Test: Run the core suite with a real k3s (K3S=PATH|VERSION UPGRADE=PATH|VERSION)
verify:
	integration/scripts/verify "$(K3S)" "$(UPGRADE)"

root:
	@[ "$$(id -u)" = 0 ] || { echo "error: 'make $(MAKECMDGOALS)' must run as root; 'make core' and 'make demo' use sudo instead" >&2; exit 1; }

# Checks the prerequisites before anything is compiled, and installs the lab's packages.
lab-setup:
	@integration/scripts/check-machine
	@integration/scripts/setup go lab

## Lab: Build the `lab` command
lab: lab-setup
	@integration/scripts/progress "Compiling the lab" cargo build --workspace --bin lab

# Builds the binaries for the lab hosts. The features match the tests' build.
lab-binaries:
	cargo build -p smartup --bin smartup --features tokio/test-util,hyper-util/server-auto
	$(if $(SMARTUP_LAB_K3S),,cargo build --workspace --bin k3s)

## Build: Build the documentation in target/site, and check the links
site: $(TOOLS)/mdbook $(TOOLS)/lychee
	.ci/site

# ARGS="--only idle,crowd --markdown" passes flags to the benchmarks.
# The benchmark `applications` runs only if selected, and needs a real k3s in SMARTUP_LAB_K3S.
## Measure: Compare smartup with other tools (as root; takes hours)
bench: root lab all
	integration/scripts/prepare-lab $(if $(findstring --only commands ,$(ARGS) ),$(CORE_TREES),debian12 debian13 images coredns kubernetes kine)
	cargo build --workspace --bin bench
	target/debug/bench $(ARGS)

# DISTRO=ubuntu, WINDOWS=nightly and BAD_UPDATES=no vary the run.
## Measure: Replay the real updates of a year in the simulation (YEAR=2026)
replay:
	SIM_YEAR=$(or $(YEAR),2026) SIM_DISTRO=$(or $(DISTRO),debian) SIM_WINDOWS=$(or $(WINDOWS),weekly) SIM_BAD_UPDATES=$(BAD_UPDATES) \
		cargo test --profile simulation -p integration-simulation --test updates -- --ignored --nocapture --exact years::replay

# ARGS="--seed 7 --minutes 60 --faults power,cut" passes flags to the test.
## Measure: Inject random faults into a cluster (as root)
soak: root lab
	integration/scripts/prepare-lab debian13 images coredns kubernetes kine
	cargo build --workspace --bin soak
	target/debug/soak $(ARGS)

# MINUTES=10 sets the duration per target. TARGET=cluster selects a single target instead
# of all targets.
## Test: Fuzz the parsers
fuzz:
	integration/fuzz/run $(or $(MINUTES),10) $(TARGET)

## Check: Check the licenses and the sources of the dependencies
deny: $(TOOLS)/cargo-deny
	$< check bans licenses sources

# The check fails if the advisory database is unreachable.
## Check: Check the dependencies for known vulnerabilities
advisories: $(TOOLS)/cargo-deny
	$< check advisories

$(TOOLS)/%:
	.ci/install-tool $*

# Optional variables: SIGNING_KEY=FILE ARCHES="x86_64 aarch64" IMAGE=REF RELEASE_URL=URL
## Build: Build the release artifacts in target/dist
dist: $(TOOLS)/nfpm
	cargo install --quiet --locked --root target/tools cargo-auditable@0.7.7 cargo-cyclonedx@0.5.10
	.ci/dist

# This target does not depend on `lab`, because a cleanup needs neither Go nor the lab's packages.
## Lab: Remove the remains of interrupted labs (uses sudo)
clean-lab:
	@integration/scripts/progress "Compiling the lab" cargo build --workspace --bin lab
	integration/scripts/as-root target/debug/lab gc
