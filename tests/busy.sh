#!/usr/bin/env bash
# Usage: busy.sh [pytest options or paths]
# Runs the tests that use real time, sockets and processes on one core shared with two busy loops. They must still pass,
# because a timeout in a test may only detect a hang, never a slow machine.
set -euo pipefail
cd "$(dirname "$0")/.."

loops=()
trap '((${#loops[@]})) && kill "${loops[@]}"' EXIT
for _ in 1 2; do
  taskset -c 0 bash -c 'while :; do :; done' &
  loops+=($!)
done

paths=0
for argument; do [[ -e ${argument%%::*} ]] && paths=1; done
((paths)) || set -- tests/swarm/transport tests/network tests/chaos tests/swarm/{node,ledger,sync,roles} tests/diloco/rounds tests/ui/cli tests/swarm/store tests/checkpoint \
  tests/swarm/hostile/test_processes.py "$@"
taskset -c 0 "${BIN:-.venv/bin}/pytest" "$@"
