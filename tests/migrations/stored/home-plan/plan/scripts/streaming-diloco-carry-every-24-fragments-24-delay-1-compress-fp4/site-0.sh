#!/bin/sh
exec anabranch train --data DATA \
  --model transformer:layers=12,hidden=768,heads=12,vocabulary=50257,sequence_length=1024 \
  --strategy streaming-diloco --carry --every 24 --fragments 24 --delay 1 --compress fp4 \
  --outer-learning-rate 0.65 --outer-momentum 0.79 --batch-size 20 --accumulate 11 --max-steps 9500 \
  --optimizer muon --learning-rate 0.00065 --schedule cosine --warm-up-steps 475 --clip-norm 1 \
  --beta2 0.99 --decay weights --eval-every 475 --checkpoint-seconds 300 --keep-every 1900 \
  --device cuda --dtype bf16-mixed --compile --join https://hub.example.org:29400 --start-sites 2 \
  --min-replicas 1 --site 0-5/7 --token-file site-0.token --backup s3://bucket/job \
  --out runs/streaming-diloco-carry-every-24-fragments-24-delay-1-compress-fp4-site-0 \
  --backend single --auto-resume
