#!/usr/bin/env bash
# Takes the README's screenshot: the dashboard of a three-node cluster while `hermod bench` runs.
set -euo pipefail
cd "$(dirname "$0")/.."
export HERMOD="${HERMOD:-target/quick/hermod}" DATA
DATA=$(mktemp -d)
scripts/cluster.sh > "$DATA/output" &
cluster=$!
trap 'kill $cluster; wait; rm -r "$DATA"' EXIT
until grep -q Ctrl-C "$DATA/output"; do kill -0 $cluster; sleep 0.2; done

"$HERMOD" bench :1883 :1884 :1885 --devices 100 --rate 2 --duration 60s 2> "$DATA/progress" &
fleet=$!
# The charts need some history.
sleep 50
options=(--headless --disable-gpu --disable-background-networking --disable-component-update --no-first-run --hide-scrollbars)
[ "$(id -u)" != 0 ] || options+=(--no-sandbox)
chromium "${options[@]}" --user-data-dir="$DATA/browser" --window-size=1280,560 --screenshot=docs/dashboard.png \
  http://127.0.0.1:8091/ui/overview
wait $fleet
