#!/bin/bash
# Run Open MPI's mpirun on the first virtual host, with ranks on all of them.
#
#     rigrun.sh RANKS RANKS-PER-HOST [MPIRUN-OPTIONS] -- COMMAND...
set -eu

ranks=$1
ranks_per_host=$2
shift 2
options=()
while [[ $1 != -- ]]; do
  options+=("$1")
  shift
done
shift

scripts=$(cd "$(dirname "$0")" && pwd)
state=${RIG_DIR:-/tmp/anabranch-rig}
export OMP_NUM_THREADS=1 OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1

exec "$scripts/rig.sh" on mph0 mpirun \
  --prtemca plm_ssh_agent "$scripts/agent.sh" --hostfile "$state/hostfile" \
  -n "$ranks" --map-by "ppr:$ranks_per_host:node" --bind-to none \
  --mca pml ob1 --mca btl self,sm,tcp --mca osc ^ucx \
  "${options[@]}" "$@"
