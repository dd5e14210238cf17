#!/bin/bash
# Create and remove virtual hosts on this machine. Requires root and iproute2.
#
#     rig.sh up N              create the hosts mph0, mph1, ... with the addresses 10.77.0.10, 10.77.0.11, ...
#     rig.sh on HOST COMMAND   run a command on one host
#     rig.sh down              remove the hosts
#
# Each host is a network namespace, and a bridge in the namespace mphsw connects them. RATE is the speed of each link
# in the notation of tc, or "none". SLOTS is the number of MPI ranks per host, and RIG_DIR receives mpirun's hostfile.
# For links with a delay, use rig_delay.py.
set -eu

rate=${RATE:-1gbit}
slots=${SLOTS:-2}
state=${RIG_DIR:-/tmp/anabranch-rig}
switch=mphsw

limit_rate() {
  local namespace=$1 device=$2
  ip netns exec "$namespace" tc qdisc add dev "$device" root tbf rate "$rate" burst 128k latency 100ms
}

add_host() {
  local number=$1 host=mph$1
  ip netns add "$host"
  ip -n "$host" link set lo up
  ip link add "ve$number" netns "$host" type veth peer name "sw$number" netns "$switch"
  ip -n "$switch" link set "sw$number" master br0 up
  ip -n "$host" addr add "10.77.0.$((10 + number))/24" dev "ve$number"
  ip -n "$host" link set "ve$number" up
  if [[ $rate != none ]]; then
    limit_rate "$host" "ve$number"
    limit_rate "$switch" "sw$number"
  fi
}

list_addresses() {
  local count=$1 number
  echo "127.0.0.1 localhost"
  for ((number = 0; number < count; number++)); do
    echo "10.77.0.$((10 + number)) mph$number"
  done
}

create_hosts() {
  local count=$1 number
  ip netns add "$switch"
  ip -n "$switch" link set lo up
  ip -n "$switch" link add br0 type bridge
  ip -n "$switch" link set br0 up
  mkdir -p "$state"
  : > "$state/hostfile"
  for ((number = 0; number < count; number++)); do
    add_host "$number"
    # `ip netns exec` shows this file as /etc/hosts.
    mkdir -p "/etc/netns/mph$number"
    list_addresses "$count" > "/etc/netns/mph$number/hosts"
    echo "mph$number slots=$slots" >> "$state/hostfile"
  done
}

remove_hosts() {
  local namespace
  for namespace in $(ip netns list | awk '$1 ~ /^mph([0-9]+|sw)$/ {print $1}'); do
    ip netns del "$namespace"
    rm -rf "/etc/netns/$namespace"
  done
}

run_on_host() {
  # MPI tells machines apart by their names, so each host gets its own.
  exec ip netns exec "$1" unshare --uts sh -c 'hostname "$0" && exec "$@"' "$@"
}

case ${1:-} in
  up) create_hosts "${2:?Pass the number of hosts.}" ;;
  on) run_on_host "${@:2}" ;;
  down) remove_hosts ;;
  *)
    echo "Usage: rig.sh up N | on HOST COMMAND... | down" >&2
    exit 2
    ;;
esac
