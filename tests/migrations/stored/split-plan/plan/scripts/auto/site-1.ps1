anabranch train --data DATA `
  --model 'transformer:layers=12,hidden=768,heads=12,vocabulary=50257,sequence_length=1024' `
  --strategy auto --split-batches --batch-size 12 --max-steps 9845 --optimizer adamw `
  --learning-rate 0.00065 --schedule cosine --warm-up-steps 492 --clip-norm 1 --beta2 0.99 `
  --decay weights --eval-every 492 --checkpoint-seconds 300 --keep-every 1969 --device cuda `
  --dtype bf16-mixed --compile --join https://hub.example.org:29400 --start-sites 2 --min-sites 1 `
  --site site-1 --token-file site-1.token --wait-for-job --out runs/auto-site-1 --backend single `
  --auto-resume
