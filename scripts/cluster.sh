#!/usr/bin/env bash
# Runs the three nodes of conf/cluster on this machine, with their data in data/cluster.
#
#   scripts/cluster.sh [OPTION…]     runs the cluster until Ctrl-C; each `hermod start` gets the options
#   scripts/cluster.sh kill NODE…    kills nodes of the running cluster with SIGKILL
#   scripts/cluster.sh start NODE…   starts them again, and waits until they are ready
#
# The first command owns all processes, so Ctrl-C also stops restarted nodes. The others send it requests through a pipe.
set -euo pipefail
cd "$(dirname "$0")/.."
hermod="${HERMOD:-target/release/hermod}"
timeout="${TIMEOUT:-${PATIENCE:-60}}"
data="${DATA:-data/cluster}"
options=("$@")
pids=()

fail() {
  echo "$*" >&2
  exit 1
}

fail_with_log() {
  fail "Node $1 $2. Its log ends with:"$'\n'"$(tail -n 20 "$data/node$1.log")"
}

is_running() {
  kill -0 "$(cat "$data/node$1.pid" 2>/dev/null)" 2>/dev/null
}

is_ready() (
  exec 3<>"/dev/tcp/127.0.0.1/$((8090 + $1))" || exit 1
  printf 'GET /ready HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n' >&3
  read -r -t 2 _ code _ <&3 && [ "$code" = 200 ]
) 2>/dev/null

wait_until_ready() {
  local node is_done=
  until [ "$is_done" ]; do
    sleep 0.1
    is_done=yes
    for node; do
      is_running "$node" || fail_with_log "$node" "has exited"
      is_ready "$node" && continue
      [ "$SECONDS" -lt "$timeout" ] || fail_with_log "$node" "is not ready after $timeout s"
      is_done=
    done
  done
}

# Waits until every Raft group has all its voters, so that a node can fail. Saves the last status.
wait_until_healthy() {
  until "$data/hermod" status > "$data/status" 2>&1; do
    [ "$SECONDS" -lt "$timeout" ] || return 0
    sleep 0.2
  done
}

start_node() {
  [ -z "${pids[$1]:-}" ] || return 0
  # Each node has its own process group, so that Ctrl-C reaches only this script.
  setsid "$hermod" start --config "conf/cluster/node$1.yml" -D "dataDir=$data/node$1" "${options[@]}" \
    >> "$data/node$1.log" 2>&1 {lock}>&- {requests}>&- &
  pids[$1]=$!
  echo $! > "$data/node$1.pid"
}

kill_node() {
  [ -n "${pids[$1]:-}" ] || return 0
  kill -KILL "${pids[$1]}" || true
  wait "${pids[$1]}" || true
}

report_exits() {
  local node
  for node in "${!pids[@]}"; do
    kill -0 "${pids[node]}" && continue
    unset "pids[node]"
    rm -f "$data/node$node.pid"
    echo "Node $node is down. To restart it: scripts/cluster.sh start $node"
  done
}

stop_all() {
  trap '' INT TERM HUP
  # A suspended node handles SIGTERM only after SIGCONT.
  for signal in TERM CONT; do kill -"$signal" "${pids[@]}" 2>/dev/null || true; done
  wait
  rm -f "$data"/node?.pid "$data/requests"
  echo "All nodes are stopped."
}

run_cluster() {
  local action node receipt
  mkdir -p "$data"
  exec {lock}> "$data/lock"
  flock --nonblock "$lock" || fail "The cluster in $data is already running."
  rm -f "$data/requests" "$data"/node?.log
  ln -sfr "$(command -v "$hermod")" "$data/hermod" 2>/dev/null || fail "$hermod does not exist. Run \`make cluster\`."
  mkfifo -m 600 "$data/requests"
  exec {requests}<> "$data/requests"
  trap 'exit 130' INT TERM HUP
  trap stop_all EXIT

  for node in 1 2 3; do start_node "$node"; done
  wait_until_ready 1 2 3
  wait_until_healthy
  cat "$data/status"
  echo
  for node in 1 2 3; do
    echo "node $node: MQTT at 127.0.0.1:$((1882 + node)), HTTP at http://127.0.0.1:$((8090 + node)), log in $data/node$node.log"
    echo "        kill it: scripts/cluster.sh kill $node    restart it: scripts/cluster.sh start $node"
  done
  echo "To watch a failover, run this in another terminal: $hermod bench :1883 :1884 :1885"
  echo "Ctrl-C stops the nodes."

  # The redirection hides the shell's own message about a killed child.
  while true; do
    report_exits
    read -r -t 0 -u "$requests" || { sleep 0.2 && continue; }
    read -r -u "$requests" action node receipt
    "${action}_node" "$node"
    touch "$data/done.$receipt"
  done 2>/dev/null
}

require_cluster() {
  if [ ! -p "$data/requests" ] || flock --shared --nonblock "$data/lock" true; then
    fail "No cluster is running. Start one with \`make cluster\`."
  fi
}

# Asks the running cluster to kill or start nodes, and waits until it has done so.
request() {
  local action=$1 node
  shift
  [[ "$*" =~ ^[123](\ [123])*$ ]] || fail "Name the nodes by their numbers from 1 to 3: scripts/cluster.sh $action 1"
  for node in $*; do
    require_cluster
    echo "$action $node $$" 1<> "$data/requests"
    until rm "$data/done.$$" 2>/dev/null; do require_cluster && sleep 0.05; done
  done
}

case "${1:-}" in
  kill)
    request "$@"
    printf 'Node %s is down.\n' "${@:2}"
    ;;
  start)
    request "$@"
    running=("$data"/node?.pid)
    if [ ${#running[@]} -lt 2 ] && is_running "$2"; then
      echo "Node $2 is running alone. Start another node for a quorum."
    else
      wait_until_ready "${@:2}"
      printf 'Node %s is ready.\n' "${@:2}"
      [ ${#running[@]} -lt 3 ] || { wait_until_healthy && head -n 1 "$data/status"; }
    fi
    ;;
  -h | --help) sed -n '2,6s/^# \?//p' scripts/cluster.sh ;;
  "" | -*) run_cluster ;;
  *) fail "Unknown command \"$1\". Use: scripts/cluster.sh kill NODE, or scripts/cluster.sh start NODE" ;;
esac
