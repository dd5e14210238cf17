"""How good a model is: errors, losses, confusions, and the fit of an RBM."""
