"""`spread`, and the callbacks for the Trainer of transformers and for Lightning.

Each callback imports only its own framework.
"""
