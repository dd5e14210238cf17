"""Devices to parametrize tests with: the CPU, and a GPU if one is available."""

import pytest
import torch

GPU = pytest.param("cuda", marks=pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU is available"))
DEVICES = ["cpu", GPU]
