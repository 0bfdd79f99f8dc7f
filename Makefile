# Each target installs the packages and tools that it needs. docs/development/README.md describes the test levels.
SHELL := bash
.SHELLFLAGS := -o pipefail -c
TOOLS := target/tools/bin
export PATH := $(CURDIR)/$(TOOLS):$(PATH)
# The tests poll with fallible probes, and a backtrace for each error would be slow and long.
export RUST_LIB_BACKTRACE = 0

.PHONY: all test lint lint-fuzz unit faults core e2e e2e-list e2e-setup e2e-durations vm arm64 macos demo verify root lab-setup lab lab-binaries site bench soak fuzz deny advisories dist clean-lab
# The recipes share cargo's lock and the machine's cores.
.NOTPARALLEL:

# glibc is linked statically, so the binary does not depend on the host's libraries. Names are resolved without glibc's NSS.
# A panic aborts the process, so the binary needs no unwind tables.
BUILD = RUSTFLAGS="-C target-feature=+crt-static -C force-unwind-tables=no" cargo build --target "$$(rustc --print host-tuple)" -p smartup

# Builds target/TRIPLE/release/smartup for this machine.
all:
	$(BUILD) --release

test: lab-setup lint unit core

lint:
	cargo fmt --all --check
	.ci/check-features
	.ci/check-layout
	cargo clippy --workspace --all-targets -- -D warnings
	cargo clippy --workspace --test '*' -- -D warnings

# integration/fuzz is a separate workspace, so this target checks all dependencies again.
lint-fuzz:
	cp Cargo.lock integration/fuzz/
	cargo fmt --manifest-path integration/fuzz/Cargo.toml --check
	RUSTFLAGS='--cfg fuzzing' cargo clippy --manifest-path integration/fuzz/Cargo.toml -- -D warnings

unit:
	cargo test

# Injects every fault at every position of the simulated operations. FILTER=WORD selects the tests whose names contain WORD.
faults:
	SIM_ALL=1 cargo test --test scenarios -- --nocapture $(FILTER)

core: lab
	integration/scripts/prepare-lab debian13 images coredns $(if $(SMARTUP_LAB_K3S),,fastest)
	cargo test --config 'target."cfg(unix)".runner = "integration/scripts/as-root"' --test core_suite -- --nocapture

# FILTER=WORD selects the tests whose names contain WORD, and EXPR=FILTERSET takes a nextest filterset. SHARD=1/4 runs the first quarter.
# With SMARTUP_LAB_K3S, only the tests that support a real k3s run.
PROFILE ?= $(if $(SMARTUP_LAB_K3S),real-k3s,e2e)
E2E_TESTS = --profile $(PROFILE) --run-ignored all --lib --bins --test e2e --test ssh --test core_suite
# An unfiltered run ends with `make macos arm64`. Of several shards, only the first does.
E2E_SUBSET = $(FILTER)$(EXPR)$(SMARTUP_LAB_K3S)$(filter-out 1/%,$(SHARD))
e2e: e2e-setup
	cargo nextest run $(E2E_TESTS) $(if $(SHARD),--partition slice:$(SHARD)) $(if $(EXPR),--filterset '$(EXPR)') $(FILTER)
	$(if $(E2E_SUBSET),,$(MAKE) macos arm64)

e2e-list: $(TOOLS)/cargo-nextest
	cargo nextest list $(E2E_TESTS) --message-format oneline | cut -d ' ' -f 2

e2e-setup: root lab
	integration/scripts/setup e2e
	$(MAKE) --silent $(addprefix $(TOOLS)/,cargo-nextest nfpm helm mdbook lychee)
	integration/scripts/prepare-lab debian13 plain debian12 testing debs images coredns $(if $(SMARTUP_LAB_K3S),,kubernetes kine fastest)

# Records how long the tests of the last `make e2e` took. CI plans its time budget with these durations.
e2e-durations:
	.ci/record-durations target/nextest/$(PROFILE)/junit.xml

# Tests kernels, boot loaders and power cuts in a VM. FILTER=WORD selects the tests whose names contain WORD.
# SMARTUP_VM_IMAGE=FILE runs the tests for a cloud image instead.
vm: root lab
	integration/scripts/setup vm
	integration/scripts/prepare-lab $(if $(SMARTUP_VM_IMAGE),,debian13 images coredns fastest) vm
	cargo test --test vm -- --nocapture --test-threads 1 $(if $(SMARTUP_VM_IMAGE),--ignored) $(FILTER)

# Builds the arm64 binary, and runs the unit tests and a few commands under emulation.
arm64: lab-binaries
	integration/scripts/setup arm64
	.ci/arm64

# Type-checks the macOS client.
macos:
	.ci/check-macos

demo: lab
	@integration/demo/run $(if $(KEEP),--keep)

# K3S=PATH|VERSION UPGRADE=PATH|VERSION runs the core suite with a real k3s, and records the run in docs/development/verified.md.
verify:
	integration/scripts/verify "$(K3S)" "$(UPGRADE)"

root:
	@[ "$$(id -u)" = 0 ] || { echo "error: 'make $(MAKECMDGOALS)' must run as root; 'make test' and 'make demo' use sudo instead" >&2; exit 1; }

# Checks the prerequisites before anything is compiled, and installs the lab's packages.
lab-setup:
	@integration/scripts/check-machine
	@integration/scripts/setup go lab

# Builds the `lab` command.
lab: lab-setup
	@integration/scripts/progress "Compiling the lab" cargo build --workspace --bin lab

# Builds the binaries for the lab hosts. The features match the tests' build.
lab-binaries:
	cargo rustc -p smartup --bin smartup --features tokio/test-util,hyper-util/server-auto -- -C strip=symbols
	$(if $(SMARTUP_LAB_K3S),,cargo build --workspace --bin k3s)

# Builds the documentation in target/site. A broken link fails the build.
site: $(TOOLS)/mdbook $(TOOLS)/lychee
	.ci/site

# ARGS="--only idle,crowd --markdown" passes flags to the benchmarks. A complete run takes several hours.
# The benchmark `applications` runs only if selected, and needs a real k3s in SMARTUP_LAB_K3S.
bench: root lab all
	integration/scripts/prepare-lab debian12 debian13 images coredns kubernetes kine
	cargo build --workspace --bin bench
	target/debug/bench $(ARGS)

# Runs the soak test. ARGS="--seed 7 --minutes 60 --faults power,cut" passes flags to the test.
soak: root lab
	integration/scripts/prepare-lab debian13 images coredns kubernetes kine
	cargo build --workspace --bin soak
	target/debug/soak $(ARGS)

# Fuzzes the parsers. MINUTES=10 sets the duration per target. TARGET=cluster selects a single target instead
# of all targets.
fuzz:
	integration/fuzz/run $(or $(MINUTES),10) $(TARGET)

deny: $(TOOLS)/cargo-deny
	$< check bans licenses sources

# Checks the dependencies for known vulnerabilities, if the advisory database is reachable.
advisories: $(TOOLS)/cargo-deny
	@if timeout 60 $< fetch db; then $< --offline check advisories; \
	else echo "warning: vulnerability check skipped: cannot fetch the advisory database" >&2; fi

$(TOOLS)/%:
	.ci/install-tool $*

# Builds the release artifacts in target/dist. Optional variables: SIGNING_KEY=FILE ARCHES="x86_64 aarch64"
# IMAGE=REF
dist: $(TOOLS)/nfpm
	cargo install --quiet --locked --root target/tools cargo-auditable@0.7.7 cargo-cyclonedx@0.5.10
	.ci/dist

# This target does not depend on `lab`, because a cleanup needs neither Go nor the lab's packages.
clean-lab:
	@integration/scripts/progress "Compiling the lab" cargo build --workspace --bin lab
	integration/scripts/as-root target/debug/lab gc
