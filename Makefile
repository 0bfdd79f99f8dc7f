# What there is to do; each target installs what it needs from Debian's packages.
STATIC := x86_64-unknown-linux-gnu
BINARY := target/$(STATIC)/release/smartup

.PHONY: all setup packages programs lab-smartup build test lint unit test-sign test-alerts site test-site lab-test long-test demo verify bench soak fuzz deny advisories dist clean-lab

all: $(BINARY)

# glibc linked in: the binary runs on any distribution; names are resolved without glibc's NSS
$(BINARY): FORCE
	RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --target $(STATIC) -p smartup
FORCE:

setup:
	integration/setup

# of that only what the lab runs on
packages:
	integration/setup packages

# the lab, and what its hosts run
programs: lab-smartup
	cargo build --workspace --bin k3s --bin lab

# static, or it could not be an image, and with the tests' tokio
lab-smartup:
	cargo rustc -p smartup --bin smartup --features tokio/test-util -- -C target-feature=+crt-static -C strip=symbols

# those, and what tests and benchmarks run beside them
build: programs target/tools/bin/nfpm target/tools/bin/helm
	cargo build --workspace --lib --bin manager --bin bench --bin soak

test: setup lint unit test-sign test-alerts test-site lab-test

lint:
	cargo fmt --all --check
	.ci/check-features
	cargo clippy --workspace --all-targets -- -D warnings

unit:
	cargo test --workspace --exclude integration

# signatures of releases
test-sign:
	.ci/test-sign

test-alerts:
	promtool test rules deploy/monitoring/alerts-test.yaml

# the documentation as a site, in target/site; a link that leads nowhere fails it
site: target/tools/bin/mdbook target/tools/bin/lychee
	.ci/site

test-site: site
	node integration/browser/site.js target/site

lab-test: build
	integration/run-tests

# what takes many minutes by itself
long-test: setup build
	integration/run-tests --long

# With a released k3s if it can be had within seconds, so neither Go nor the lab's k3s is made before it is missed.
# Nothing flows through the pipe: its two sides run at once, and Ctrl-C ends both.
demo: packages
	cargo build --workspace --bin lab
	target/debug/lab cache full images | $(MAKE) --no-print-directory lab-smartup
	integration/demo $(if $(KEEP),--keep)

# K3S=PATH|VERSION: the lab's tests that hold on any k3s, run on this one; a line in docs/development/verified.md says so
verify: packages build
	integration/verify "$(K3S)"

bench: setup build $(BINARY)
	target/debug/bench

# ARGS="--seed 7 --minutes 60 --faults power,cut"
soak: setup build
	target/debug/soak $(ARGS)

# MINUTES=10 TARGET=cluster: hostile input for the parsers; all of them unless one is named
fuzz:
	fuzz/run $(or $(MINUTES),10) $(TARGET)

deny: target/tools/bin/cargo-deny
	$< check bans licenses sources

# known holes in dependencies, where their database can be fetched
advisories: target/tools/bin/cargo-deny
	@if timeout 60 $< fetch db; then $< --offline check advisories; \
	else echo "KNOWN HOLES WERE NOT LOOKED FOR: their database cannot be fetched from here" >&2; fi

target/tools/bin/%:
	.ci/install-tool $*

# SIGNING_KEY=FILE ARCHES="x86_64 aarch64" IMAGE=REF: what is published, in target/dist
dist: target/tools/bin/nfpm
	cargo install --quiet --locked --root target/tools cargo-auditable@0.7.7 cargo-cyclonedx@0.5.10
	.ci/dist

clean-lab: build
	target/debug/lab gc
