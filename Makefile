# make run     builds Hermod if necessary and starts a node
# make test    runs the tests; writes only to build folders
# make check   checks the format, the lints and the docs, and simulates clusters
# make help    lists all commands

SHELL := bash
.DEFAULT_GOAL := help
.PHONY: help run build tuned package quick picture test check lints clusters deployment streamclients unpatched fix bench tools compare logins users tenants streams durability powercut cluster lab soak weeks sim released paho fuzz toolchain setup

SIM := cd tests/sim && cargo run --quiet --profile optimized --
MOSQUITTO ?= /usr/sbin/mosquitto
FUZZ_SECONDS ?= 600
# If clippy is the compiler, as in CI, the build of the tests has found the warnings already, and cargo repeats them.
CLIPPY := CARGO_BUILD_WARNINGS=deny cargo $(if $(filter clippy-driver,$(RUSTC_WORKSPACE_WRAPPER)),build,clippy)

help: ## lists these commands
	@grep -E '^[a-z]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 15

run: quick ## builds Hermod and starts a node without any configuration; ARGS="-D key=value"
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
	  echo "The first build takes 8 to 25 minutes on two cores. It begins with RocksDB."; \
	  cargo build --profile quick -p librocksdb-sys; }
	cargo build --profile quick -p hermod --bin hermod

picture: quick ## takes the README's screenshot of the dashboard while `hermod bench` runs; needs Chromium
	scripts/picture.sh

test: toolchain ## runs the tests; ARGS="wills::" runs some of them
	@scripts/setup.sh tests
	@scripts/test.sh $(ARGS)

check: lints clusters ## checks the format, the lints and the docs, and simulates clusters with faults

lints: export RUSTDOCFLAGS := -D warnings
lints: toolchain
	@scripts/setup.sh tests
	cargo fmt --all --check
	cd tests/sim && cargo fmt --check
	scripts/lint.sh
	$(CLIPPY) --workspace --all-targets --quiet
	cd tests/sim && $(CLIPPY) --all-targets --quiet
	RUSTC_WORKSPACE_WRAPPER= cargo doc --workspace --no-deps --quiet

# Each of these tests uses two processors. After a panic in a simulation, its test fails, but the test program can't end
# (src/run.rs): `timeout` then fails too. The last command checks that the simulation finds mutants.
clusters: toolchain
	cd tests/sim && cargo test --locked --no-run --quiet
	cd tests/sim && timeout 20m cargo test --locked --no-fail-fast -- --test-threads 1
	set -o pipefail; cd tests/sim && cargo run --quiet -- --seeds 5000 --mutants | grep '^mutant'

deployment: quick ## checks the Helm chart at a real kube-apiserver, the compose file and the recipe for HAProxy; ARGS=volumes
	@scripts/setup.sh kubernetes
	scripts/deployment.py target/quick/hermod $(ARGS)

streamclients: quick ## checks that Paho Go, HiveMQ's Java client and Node-RED read a stream; needs go, mvn and npm
	scripts/stream_clients.py target/quick/hermod

unpatched: toolchain ## builds Hermod without [patch.crates-io], and compares the two bindgens; needs libclang
	scripts/unpatched.py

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

users: tools ## measures the import of a million users into three nodes, and single changes; ARGS="--users 100000"
	./target/release/hermod-load $(ARGS) users

tenants: tools ## measures how a tenant that floods delays a quiet one; ARGS="--nodes 3 --shards 4"
	./target/release/hermod-load $(ARGS) tenants

streams: tools ## measures how fast a stream is written and read; ARGS="--nodes 3" lets workers and nodes fail
	./target/release/hermod-load $(ARGS) streams

durability: tools ## kills a node 25 times under load, and checks that no acknowledged message is lost; ARGS="--runs 5"
	./target/release/hermod-lab run kill-one $(ARGS)

powercut: tools ## simulates 25 power cuts under load, and checks that no acknowledged message is lost; needs root
	./target/release/hermod-lab run power-cut-one $(ARGS)

cluster: quick ## starts three nodes on this machine, with conf/cluster; Ctrl-C stops them
	@HERMOD=target/quick/hermod scripts/cluster.sh $(ARGS)

lab: tools ## injects faults into a cluster of real nodes; ARGS="run kill-leader --runs 3", ARGS=list, SEED=n; most need root
	./target/release/hermod-lab $(or $(ARGS),$(if $(SEED),run drawn --runs 1 --seed $(SEED),all))

soak: quick ## runs soak tests: random sequences of operator actions and faults on real nodes; ARGS="--seed 7"; needs root
	cargo build --profile quick -p hermod-tests --bin hermod-lab
	./target/quick/hermod-lab soak --hermod target/quick/hermod $(or $(ARGS),--seeds 200)

weeks: soak

# With SEED alone, prints every event of one simulation. Without SEED, simulates 500 scenarios with recoveries
# from a lost majority, then random faults, then clusters that become one, then clusters that spread their sessions,
# then promotions of a standby region, and then faults that are put into the code to test the checks.
sim: toolchain ## simulates clusters with random faults; SEED=n, SEEDS=n
ifdef SEED
	$(SIM) --seed $(SEED) $(if $(SEEDS),--seeds $(SEEDS),--aloud) $(ARGS)
else
	$(SIM) --seeds $(or $(SEEDS),500) $(ARGS)
	$(SIM) --seeds 200 --faults
	$(SIM) --seeds 100 --merge
	$(SIM) --seeds 500 --ranges
	$(SIM) --seeds 200 --promotion
	$(SIM) --seeds 5000 --mutants
endif

released: tools ## adds a release to tests/released; NAME=0.3.0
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
	@test "$$(uname -s)" = Linux || { echo "Hermod needs Linux. On macOS and Windows, run it in containers with conf/docker/compose.yml (see docs/deployment.md)." >&2; exit 1; }
	@command -v cargo >/dev/null || { echo "Rust is missing. Install it with rustup (https://rustup.rs)." >&2; exit 1; }

setup: ## installs all programs that the tests use, such as Mosquitto, nginx and Chromium; needs root and apt
	@scripts/setup.sh system tests kubernetes
