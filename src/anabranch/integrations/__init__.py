"""`spread`, and the callbacks for the Trainer of transformers and for Lightning.

`spread` adds a distributed training strategy to a user's own training loop, and the callbacks add one to those
frameworks' trainers. Each callback imports only its own framework.
"""
