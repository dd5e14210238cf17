"""Model evaluation: classification and regression metrics, losses, and the log-likelihood of RBMs and DBNs."""
