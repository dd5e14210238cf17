"""The callbacks for the Trainer of transformers and for Lightning.

Each imports only its own framework. `frameworks/` has `attach`, which calls `spread`, and an adapter for each.
"""
