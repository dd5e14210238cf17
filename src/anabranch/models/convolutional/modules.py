"""CNN layers that `torch.nn` does not provide.

They may depend only on torch, because a model export includes their source code.
"""

import torch
from torch import Tensor, nn


class LocallyConnected(nn.Module):
    """Convolution with separate weights at each output position (Dean et al. 2012, section 3).

    It maps [batch, inputs, height, width] to [batch, filters, rows, columns].
    """

    def __init__(
        self, inputs: int, filters: int, size: int, rows: int, columns: int, stride: int = 1, padding: int = 0
    ) -> None:
        super().__init__()
        self.shape, self.stride, self.padding = (filters, rows, columns), stride, padding
        self.size = size
        self.weight = nn.Parameter(torch.empty(rows * columns, inputs * size * size, filters))
        self.bias = nn.Parameter(torch.empty(filters, rows, columns))

    def forward(self, x: Tensor) -> Tensor:
        """Apply each output position's filters to its input window, in one batched matmul."""
        # windows: [batch, inputs * size * size, positions]; outputs: [positions, batch, filters]
        windows = nn.functional.unfold(x, self.size, padding=self.padding, stride=self.stride)
        outputs = torch.bmm(windows.permute(2, 0, 1), self.weight.to(windows.dtype))
        return outputs.permute(1, 2, 0).reshape(-1, *self.shape) + self.bias


class PartialConvolution(nn.Module):
    """Convolution in which each filter is connected to only some of the input channels, as in LeNet-5.

    `table` lists the input channels of each filter.
    """

    def __init__(self, inputs: int, size: int, table: list[list[int]]) -> None:
        super().__init__()
        self.size, self.inputs, self.table = size, inputs, table
        pairs = [(filter, channel) for filter, maps in enumerate(table) for channel in maps]
        self.weight = nn.Parameter(torch.empty(len(pairs), size, size))
        self.bias = nn.Parameter(torch.empty(len(table)))
        self.places = [filter * inputs + channel for filter, channel in pairs]

    def forward(self, x: Tensor) -> Tensor:
        """Convolve `x`, using zero weights for the input channels that a filter is not connected to."""
        indices = torch.tensor(self.places, device=x.device)
        full = self.weight.new_zeros(len(self.table) * self.inputs, self.size, self.size)
        filters = full.index_copy(0, indices, self.weight).view(len(self.table), self.inputs, self.size, self.size)
        return nn.functional.conv2d(x, filters, self.bias)


class Subsampling(nn.Module):
    """Sum pooling over 2x2 pixels, with a trainable scale and bias per channel (LeCun et al. 1998, section II.B)."""

    def __init__(self, maps: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(maps))
        self.bias = nn.Parameter(torch.empty(maps))

    def forward(self, x: Tensor) -> Tensor:
        """Pool `x` of shape [batch, maps, height, width] to half its height and width."""
        total = 4 * nn.functional.avg_pool2d(x, 2)
        return total * self.weight.view(-1, 1, 1) + self.bias.view(-1, 1, 1)


class ScaledTanh(nn.Module):
    """Activation function 1.7159 tanh(2x/3), which maps 1 to 1 (LeCun et al. 1998, appendix A)."""

    def forward(self, x: Tensor) -> Tensor:
        return 1.7159 * torch.tanh(2 / 3 * x)


class Contrast(nn.Module):
    """Layer that rescales pixels from [0, 1] to [-0.1, 1.175], as in LeNet-5.

    This gives MNIST a mean near 0 and a variance near 1.
    """

    def forward(self, x: Tensor) -> Tensor:
        return 1.275 * x - 0.1


class Codes(nn.Module):
    """LeNet-5's output layer, which scores each class by how close the input is to a fixed vector for that class.

    The score is the negative squared distance, divided by 10.
    """

    codes: Tensor

    def __init__(self, classes: int, units: int) -> None:
        super().__init__()
        self.register_buffer("codes", torch.empty(classes, units))

    def forward(self, x: Tensor) -> Tensor:
        """Return the class scores of shape [batch, classes] for `x` of shape [batch, units]."""
        return -(x.unsqueeze(1) - self.codes).square().sum(2) / 10
