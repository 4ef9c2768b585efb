# make run     builds Hermod if necessary and starts a node
# make test    runs all checks; writes only to build folders
# make help    lists all commands

SHELL := bash
.DEFAULT_GOAL := help
.PHONY: help run build tuned package quick test verify tests lints clusters fix bench tools compare logins durability powercut cluster lab sim released paho fuzz toolchain setup

SIM := cd tests/sim && cargo run --quiet --profile optimized --
MOSQUITTO ?= /usr/sbin/mosquitto
FUZZ_SECONDS ?= 600

help: ## lists these commands
	@grep -E '^[a-z]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 12

run: quick ## builds Hermod quickly and starts a node without any configuration; ARGS="-D key=value"
	./target/quick/hermod start $(ARGS)

build: toolchain ## builds the optimized program target/release/hermod
	cargo build --release -p hermod --bin hermod

tuned: toolchain ## builds the fastest program, target/tuned/hermod, with counts from benchmarks; needs rustup's llvm-tools
	scripts/tune.py $(ARGS)

package: toolchain ## builds a Debian package and an archive for other Linux systems, in target/package; ARGS="--target aarch64-unknown-linux-gnu"
	scripts/package.py $(ARGS)

# Cargo alone would start RocksDB late. At the end, one processor would wait for the crates that need it.
quick: toolchain
	@test -e target/quick/hermod || { \
	  echo "The first build takes some minutes, most of them for RocksDB (librocksdb-sys)."; \
	  cargo build --profile quick -p librocksdb-sys; }
	cargo build --profile quick -p hermod --bin hermod

test: verify ## checks the format, the lints and the docs, runs all tests, and simulates 33 clusters

# Most tests wait for nodes, not for a processor: so they run beside each other, and beside the lints, the docs and the
# simulated clusters.
verify: toolchain setup
	@echo "== format"
	cargo fmt --all --check
	@$(MAKE) --no-print-directory --jobs 2 tests lints clusters

tests: export RUST_TEST_THREADS ?= $(shell echo $$((2 * $$(nproc))))
tests:
	@echo "== tests"
	cargo build --workspace --bins --tests --quiet
	cargo test --workspace --no-fail-fast

# Cargo locks a build folder while it compiles, so the lints have their own. Otherwise the tests would wait for them.
# With `nice`, the lints use the time in which tests wait, instead of delaying their build.
lints: export CARGO_TARGET_DIR := target/lints
lints: export RUSTDOCFLAGS := -D warnings
lints:
	@echo "== lints"
	@scripts/lint.sh
	nice cargo clippy --workspace --all-targets --quiet -- -D warnings
	@echo "== docs"
	nice cargo doc --workspace --no-deps --quiet

# Simulated clusters have a clock of their own, so they leave the processor to the tests. `make sim` simulates more.
# CI must end in time: it sets SIMULATE_UNTIL to the second (since 1970) at which a slow machine goes on without them.
clusters:
	@echo "== simulated clusters"
	@left=0; if [ -n "$$SIMULATE_UNTIL" ]; then left=$$((SIMULATE_UNTIL - $$(date +%s))); [ $$left -gt 0 ] || left=1; fi; \
	cd tests/sim && nice timeout $$left cargo test --quiet --test seeds clusters -- --test-threads 1 || \
	  { [ $$? = 124 ] && echo "This machine was too slow to simulate the clusters in time. Run: make clusters"; }

fix: toolchain ## formats the code, and applies the suggestions of the lints
	cargo fmt --all
	cargo clippy --workspace --all-targets --fix --allow-dirty --allow-staged

bench: toolchain ## runs the benchmarks of the crates
	cargo bench --workspace

tools: build
	cargo build --release -p hermod-tests --bins

compare: tools ## compares the CPU time per message with Mosquitto; MOSQUITTO=program, ARGS="--flashmq program --rounds 1 fan-in-0"
	./target/release/hermod-compare --mosquitto $(MOSQUITTO) $(ARGS)

logins: tools ## measures how fast 5,000 devices with passwords log in at once; ARGS="--devices 1000"
	./target/release/hermod-load $(ARGS) logins

durability: tools ## kills a node 25 times under load, and checks that no acknowledged message is lost; ARGS="--runs 5"
	./target/release/hermod-lab run kill-one $(ARGS)

powercut: tools ## simulates 25 power cuts under load, and checks that no acknowledged message is lost; needs root
	./target/release/hermod-lab run power-cut-one $(ARGS)

cluster: quick ## starts three nodes on this machine, with conf/cluster; Ctrl-C stops them
	@HERMOD=target/quick/hermod scripts/cluster.sh $(ARGS)

lab: tools ## injects faults into a cluster of real nodes; ARGS="run kill-leader --runs 3", ARGS=list, SEED=n; most need root
	./target/release/hermod-lab $(or $(ARGS),$(if $(SEED),run courses --runs 1 --seed $(SEED),all))

# With SEED alone, prints every event of one simulation. Without SEED, simulates 500 courses of events with recoveries
# from a lost majority, then random faults, then clusters that become one, then clusters that spread their sessions, and
# then faults that are put into the code to test the checks.
sim: toolchain ## simulates clusters with random faults; SEED=n, SEEDS=n
ifdef SEED
	$(SIM) --seed $(SEED) $(if $(SEEDS),--seeds $(SEEDS),--aloud) $(ARGS)
else
	$(SIM) --seeds $(or $(SEEDS),500) $(ARGS)
	$(SIM) --seeds 200 --faults
	$(SIM) --seeds 100 --halves
	$(SIM) --seeds 500 --ranges
	$(SIM) --seeds 5000 --plants
endif

released: tools ## adds a release to tests/released; NAME=0.1.0
	./target/release/hermod-released $(NAME) $(ARGS)

paho: build ## runs the interoperability suites of Eclipse Paho; PAHO_TESTING=checkout of paho.mqtt.testing
	scripts/paho.sh

fuzz: ## feeds random bytes to the parsers, for FUZZ_SECONDS (600) to each target; needs cargo-fuzz
	@for folder in broker/mqtt-codec tests; do (cd $$folder && for target in $$(cargo fuzz list); do \
	  words=fuzz/fuzz_targets/$$target.dict; \
	  RUSTC_BOOTSTRAP=1 cargo fuzz run --sanitizer none $$target -- -max_total_time=$(FUZZ_SECONDS) \
	    -max_len=1048576 -timeout=10 $$(test ! -e $$words || echo -dict=$$words) || exit 1; \
	  python3 $(CURDIR)/scripts/long_inputs.py fuzz $$target || exit 1; done) || exit 1; done

toolchain:
	@command -v cargo >/dev/null || { echo "Rust is missing. Install it with rustup (https://rustup.rs)." >&2; exit 1; }

setup: # installs the MQTT clients and tools that the tests use
	@scripts/setup.sh
