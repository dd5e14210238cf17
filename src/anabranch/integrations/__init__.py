"""`spread`, and the callbacks for the Trainer of transformers and for Lightning.

`spread` adds a distributed training strategy to a user's own training loop, and the callbacks add one to those
frameworks' trainers. Each callback imports only its own framework.

Each part imports only those below it:

    transformers.py, lightning.py  the public callbacks
    frameworks/                    `attach`, and an adapter for each framework
    spread/                        the optimizer's side: the strategy, the steps, the schedules and the checkpoints
    feed/                          the data's side: which examples a process trains on, and how much they count
    compat.py                      the private names of torch and the frameworks
"""
