#!/bin/sh
#SBATCH --nodes=1 --ntasks-per-node=1 --exclusive --gpus-per-node=1
#SBATCH --job-name=site-1 --time=24:00:00 --signal=B:USR1@300 --requeue --open-mode=append
# Before the time limit, the run saves a checkpoint and is queued again. `sbatch --time` sets another limit.
name=site-1
train() {
exec srun anabranch train --data DATA \
  --model transformer:layers=12,hidden=768,heads=12,vocabulary=50257,sequence_length=1024 \
  --strategy streaming-diloco --carry --every 24 --fragments 24 --delay 1 --compress fp4 \
  --outer-learning-rate 0.65 --outer-momentum 0.79 --batch-size 1 --accumulate 37 --max-steps 9500 \
  --optimizer muon --learning-rate 0.00065 --schedule cosine --warm-up-steps 475 --clip-norm 1 \
  --beta2 0.99 --decay weights --eval-every 475 --checkpoint-seconds 300 --keep-every 1900 \
  --device cuda --dtype bf16-mixed --compile --join https://hub.example.org:29400 --start-sites 2 \
  --min-replicas 1 --site 6/7 --token-file site-1.token --backup s3://bucket/job \
  --out runs/streaming-diloco-carry-every-24-fragments-24-delay-1-compress-fp4-site-1 \
  --backend single --auto-resume
}
trap 'stopped=limit; scancel --signal=TERM "$SLURM_JOB_ID"' USR1
trap 'stopped=${stopped:-1}' TERM
export ANABRANCH_FAILURE_FILE="$PWD/$name.failure"
export TORCH_ELASTIC_SHUTDOWN_TIMEOUT=270 # the seconds to save a checkpoint
stopped= child= restarts=0 code=1
while [ -z "$stopped" ]; do
  rm -f "$ANABRANCH_FAILURE_FILE"
  started=$(date +%s)
  train & child=$!
  wait "$child"; code=$?
  while [ -n "$stopped" ] && kill -0 "$child" 2>/dev/null; do wait "$child"; code=$?; done
  if [ "$code" = 0 ]; then exit 0; fi
  if [ -n "$stopped" ]; then break; fi
  if grep -qs final "$ANABRANCH_FAILURE_FILE"; then
    echo "$name is not restarted, because it would end in the same way." >&2
    exit "$code"
  fi
  if [ $(($(date +%s) - started)) -ge 3600 ]; then restarts=0; fi
  if [ "$restarts" = 10 ]; then
    echo "$name is given up after $restarts restarts in a row." >&2
    exit "$code"
  fi
  restarts=$((restarts + 1))
  echo "$name has failed with code $code, and restarts in $((3 * restarts * restarts)) s." >&2
  sleep $((3 * restarts * restarts)) & child=$!
  wait "$child"
done
if [ "$stopped" = limit ]; then exec scontrol requeue "$SLURM_JOB_ID"; fi
exit "$code"
