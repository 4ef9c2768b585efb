#!/usr/bin/env bash
# Starts the three nodes of conf/cluster on this machine, with their data under data/cluster. Waits until they are ready
# and prints their state. Stops all nodes on Ctrl-C, or when one of them ends. Arguments are passed to each `hermod
# start`.
set -euo pipefail
cd "$(dirname "$0")/.."
hermod="${HERMOD:-target/release/hermod}"
timeout="${TIMEOUT:-${PATIENCE:-60}}"
data="${DATA:-data/cluster}"
pids=()

stop() {
  trap - EXIT INT TERM
  for pid in "${pids[@]}"; do kill -TERM "$pid" 2>/dev/null || true; done
  for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || true; done
  echo "All nodes are stopped."
}
trap 'stop; exit 130' INT TERM
trap 'stop' EXIT

# Sends `GET $2` to port $1 and prints the status code of the answer.
status_of() {
  (
    exec 3<>"/dev/tcp/127.0.0.1/$1" || exit 1
    printf 'GET %s HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' "$2" >&3
    read -r -t 2 _ code _ <&3 && echo "$code"
  ) 2>/dev/null || true
}

for node in 1 2 3; do
  mkdir -p "$data/node$node"
  # Each node has a process group of its own. Ctrl-C then reaches only this script, which stops the nodes in order.
  setsid "$hermod" start --config "conf/cluster/node$node.yml" -D "dataDir=$data/node$node" "$@" > "$data/node$node.log" 2>&1 &
  pids+=($!)
done

deadline=$((SECONDS + timeout))
for node in 1 2 3; do
  until [ "$(status_of $((8090 + node)) /ready)" = 200 ]; do
    if ! kill -0 "${pids[node - 1]}" 2>/dev/null; then
      echo "Node $node has ended; its log:" >&2
      tail -n 20 "$data/node$node.log" >&2
      exit 1
    fi
    if [ "$SECONDS" -ge "$deadline" ]; then
      echo "Node $node is not ready after $timeout s; its log:" >&2
      tail -n 20 "$data/node$node.log" >&2
      exit 1
    fi
    sleep 0.1
  done
done

# Each node is ready. The cluster is healthy once every Raft group has all its voters.
until "$hermod" status > "$data/status" 2>&1 || [ "$SECONDS" -ge "$deadline" ]; do sleep 0.2; done
cat "$data/status"
for node in 1 2 3; do
  echo "node $node: MQTT at 127.0.0.1:$((1882 + node)), HTTP at http://127.0.0.1:$((8090 + node)), log in $data/node$node.log"
done
echo "Ctrl-C stops the nodes."
# Waits until the first node ends.
wait -n "${pids[@]}"
echo "A node has ended unexpectedly." >&2
exit 1
