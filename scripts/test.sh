#!/usr/bin/env bash
# Runs the tests of all crates with nextest, which gets the arguments. Without arguments, also runs the examples in the
# documentation. Names the tests that can't run on this machine, and ends with the numbers of all tests.
set -uo pipefail
cd "$(dirname "$0")/.."
PATH="$PWD/.cache/nextest/bin:$PATH"
log=$(mktemp)
HERMOD_SKIPPED=$(mktemp)
trap 'rm -f "$log" "$HERMOD_SKIPPED"' EXIT
export HERMOD_SKIPPED
# Most tests wait for nodes, not for a processor.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((3 * $(nproc)))}

# The end-to-end tests start the programs of other crates, which nextest would not build.
cargo build --workspace --bins --tests --locked || exit
status=0
cargo nextest run --workspace --cargo-quiet --color never "$@" 2>&1 | tee "$log" || status=1
if [ $# = 0 ]; then
  cargo test --workspace --doc --no-fail-fast --quiet 2>&1 | tee -a "$log" | grep -vE '^$|^running| 0 passed; 0 failed'
  [ "${PIPESTATUS[0]}" = 0 ] || status=1
fi

# The reason for a skip can have further lines.
grep ^SKIPPED "$HERMOD_SKIPPED" | sort
# To nextest, a test that has skipped its checks has passed. The tests that nextest skips are ignored or not selected.
awk -v reported="$(grep -c ^SKIPPED "$HERMOD_SKIPPED")" '
  /^ *Summary |^test result:/ { for (i = 2; i <= NF; i++) { word = $i; sub(/[,;]/, "", word); n[word] += $(i - 1) } }
  END { printf "%d passed, %d failed, %d skipped\n", n["passed"] - reported, n["failed"] + n["timed"] + n["exec"],
        n["skipped"] + n["ignored"] + reported }' "$log"
exit "$status"
