"""Measure the gain from random augmentation on CIFAR-10 with cuda-convnet's quick network.

    python benchmarks/augmentation.py --data data_batch_1.bin.gz
    python benchmarks/augmentation.py --data data_batch_1.bin.gz --model cnn --epochs 20

The data file is one binary batch of CIFAR-10 (10,000 images), optionally gzipped. The benchmark uses five-fold
cross-validation. Both variants use the same folds and initial weights. The 95% confidence intervals use Student's t
with the variance of the corrected resampled t-test, because the folds share training images.
"""

import argparse
import gzip
import statistics
from pathlib import Path

import numpy as np
from scipy import stats

import anabranch

FOLDS, IMAGE_SHAPE = 5, (3, 32, 32)
VARIANTS = {"none": None, "photos": "photos"}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--model", default="cifar-quick")
    parser.add_argument("--epochs", type=int, default=60)
    parser.add_argument("--threads", type=int, default=1)
    options = parser.parse_args()
    content = options.data.read_bytes()
    content = gzip.decompress(content) if options.data.suffix == ".gz" else content
    records = np.frombuffer(content, np.uint8).reshape(-1, 1 + 3 * 32 * 32)
    x, y = records[:, 1:].reshape(-1, *IMAGE_SHAPE), records[:, 0].astype(np.int64)
    errors: dict[str, list[float]] = {name: [] for name in VARIANTS}
    for fold in range(FOLDS):
        held_out = np.arange(len(x)) % FOLDS == fold
        for name, augment in VARIANTS.items():
            trained = anabranch.fit(
                options.model,
                (x[~held_out], y[~held_out]),
                test=(x[held_out], y[held_out]),
                augment=augment,
                epochs=options.epochs,
                dtype="auto",
                threads=options.threads,
                progress=False,
            )
            assert trained.test_error is not None
            errors[name].append(100 * trained.test_error)
            print(f"fold {fold + 1}, augmentation {name}: {errors[name][-1]:.2f}%", flush=True)
    plain, augmented = errors.values()
    gains = [before - after for before, after in zip(plain, augmented, strict=True)]
    print("| augmentation | test error, % | 95% interval |\n|---|---|---|")
    for name, values in {**errors, "gain": gains}.items():
        print(f"| {name} | {statistics.mean(values):.2f} | ± {confidence_half_width(values):.2f} |")
    return 0


def confidence_half_width(values: list[float]) -> float:
    """Return the half-width of the 95% confidence interval of the mean of `values`."""
    test_ratio = 1 / (FOLDS - 1)  # held-out images per training image
    return float(stats.t.ppf(0.975, len(values) - 1)) * statistics.stdev(values) * (1 / len(values) + test_ratio) ** 0.5


if __name__ == "__main__":
    raise SystemExit(main())
