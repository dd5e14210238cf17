#!/bin/bash
# Stand in for ssh when mpirun starts its daemon on a virtual host.
#
#     agent.sh [SSH-OPTIONS] HOST COMMAND...

while [[ $1 == -* ]]; do
  shift
done
host=$1
shift
# Like ssh, let a shell interpret the command.
exec "$(dirname "$0")/rig.sh" on "$host" sh -c "$*"
