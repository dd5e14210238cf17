"""Data augmentation: random affine and elastic transforms of the training images, resampled in every epoch."""
