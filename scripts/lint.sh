#!/usr/bin/env bash
# Checks the comments of the Rust code (docs/style.md), the Python files (ruff for style and mistakes, mypy for types),
# the JavaScript of the dashboard (eslint, tsc), and the alert rules (promtool). `make setup` installs these tools.
set -euo pipefail
cd "$(dirname "$0")/.."

# Reports a check that can't run on this machine, and fails in CI.
skip() {
  echo "SKIPPED $1; run \`make setup\`" >&2
  [ -z "${CI:-}" ]
}

python3 scripts/comments.py

tests/.venv/bin/ruff check --quiet --no-cache --target-version py315 --line-length 120 --select B,E,F,I,SIM,UP \
  scripts tests/clients examples
for folder in scripts tests/clients examples/recover-when-told; do
  tests/.venv/bin/mypy --strict --allow-untyped-calls --no-error-summary --cache-dir /dev/null "$folder"
done

if [ -x tests/node_modules/.bin/tsc ]; then
  tests/node_modules/.bin/tsc --noEmit --allowJs --checkJs --strict --noUnusedLocals --moduleDetection force --target es2023 \
    --lib es2023,dom,dom.iterable broker/management/assets/*.js
  tests/node_modules/.bin/eslint --config tests/eslint.config.mjs --max-warnings 0 broker/management/assets
else
  skip "the checks of JavaScript: this machine lacks npm"
fi

for alert in $(sed -n 's/.*- alert: //p' conf/monitoring/alerts.yml); do
  grep -q "alertname: $alert\b" tests/alerts.yml || { echo "tests/alerts.yml: no test for the alert $alert" >&2; exit 1; }
done
if command -v promtool >/dev/null; then
  promtool check config conf/monitoring/prometheus.yml >/dev/null
  promtool test rules tests/alerts.yml >/dev/null
else
  skip "the checks of the alert rules: this machine lacks promtool"
fi
