"""Readers for image datasets: IDX files, CIFAR batches and folders of image files."""
