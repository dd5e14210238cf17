"""A compressed bucket of `BucketedMean` whose messages stay on the GPUs."""

from collections.abc import Iterator

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, CompletedRequest, Request, start_exchange
from anabranch.comm.compression.chunks import BLOCK, average_chunk, split_into_chunks
from anabranch.comm.compression.codec import Codec


class DeviceBucket:
    """The slice `[start:stop]` of a flat tensor, averaged in the chunks and with the bits of a bucket on the CPU.

    A rank's chunks of all whole blocks are encoded together, to launch few kernels. NCCL matches messages by their
    order, so a rank serves its chunks when it is asked to wait for them, and never as soon as they arrive.
    """

    def __init__(self, comm: Communicator, start: int, stop: int, codec: Codec) -> None:
        self.start, self.stop, self._comm, self._codec = start, stop, comm, codec
        self._peers = [rank for rank in range(comm.size) if rank != comm.rank]
        self._tensors: tuple[Tensor, ...] = ()  # the tensor to average, and its error
        self._messages: dict[int, Tensor] = {}  # for each rank's chunks: first this rank's values, then the mean
        self._rows: dict[int, Tensor] | None = None  # the other ranks' values for this rank's chunks, until served
        self._request: Request = CompletedRequest()

    def begin(self, x: Tensor, error: Tensor) -> None:
        self._tensors = x, error
        self._messages = {rank: self._encode(self._iter_chunks(x, rank), rank) for rank in self._peers}
        self._rows = {rank: self._allocate(self._comm.rank) for rank in self._peers}
        self._request = start_exchange(self._comm, self._messages, self._rows)

    def try_serve(self) -> bool:
        return self._rows is None

    def wait_for_rows(self) -> None:
        if self._rows is None:
            return
        self._request.wait()
        comm, rows, self._rows = self._comm, self._rows, None
        parts = {rank: self._split(row, comm.rank) for rank, row in rows.items()}
        means = (
            average_chunk(values, {rank: row[number] for rank, row in parts.items()}, self._codec)
            for number, values in enumerate(self._iter_chunks(self._tensors[0], comm.rank))
        )
        mean = self._encode(means, comm.rank)
        self._request = start_exchange(comm, dict.fromkeys(self._peers, mean), self._messages)
        self._messages = self._messages | {comm.rank: mean}

    def wait_for_means(self) -> None:
        self._request.wait()
        for rank, message in self._messages.items():
            for part, out in zip(self._split(message, rank), self._iter_chunks(self._tensors[0], rank), strict=True):
                self._codec.decode(part, out)
        self._tensors, self._messages, self._request = (), {}, CompletedRequest()

    def _iter_chunks(self, x: Tensor, rank: int) -> Iterator[Tensor]:
        """Yield the chunks of `rank` as views [blocks, length]: that of the short first block, and then the others."""
        middle = self.start + (self.stop - self.start) % BLOCK
        for start, stop in ((self.start, middle), (middle, self.stop)):
            if length := min(stop - start, BLOCK):
                yield x[start:stop].view(-1, length)[:, split_into_chunks(0, length, self._comm.size)[rank]]

    def _list_shapes(self, rank: int) -> list[tuple[int, int]]:
        return [(len(x), self._codec.size(x.shape[1], x.dtype)) for x in self._iter_chunks(self._tensors[0], rank)]

    def _allocate(self, rank: int) -> Tensor:
        return self._tensors[0].new_empty(sum(m * n for m, n in self._list_shapes(rank)), dtype=torch.uint8)

    def _split(self, message: Tensor, rank: int) -> list[Tensor]:
        shapes = self._list_shapes(rank)
        parts = message.split_with_sizes([m * n for m, n in shapes])
        return [part.view(shape) for part, shape in zip(parts, shapes, strict=True)]

    def _encode(self, values: Iterator[Tensor], rank: int) -> Tensor:
        message, errors = self._allocate(rank), self._iter_chunks(self._tensors[1], rank)
        for value, error, part in zip(values, errors, self._split(message, rank), strict=True):
            self._codec.encode(value, error, part)
        return message
