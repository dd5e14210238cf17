"""The recognition of errors that mean a lack of memory. It needs no torch."""

# Torch's allocator for the CPU raises a plain RuntimeError, and so do CUDA's libraries.
_TEXTS = ("alloc_cpu", "not enough memory", "out of memory", "_STATUS_ALLOC_FAILED")


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether `error` has come from an allocation that failed, on the host or on a device.

    Example:
        >>> is_out_of_memory(MemoryError()), is_out_of_memory(RuntimeError("CUDA out of memory."))
        (True, True)
    """
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
        return True
    return isinstance(error, RuntimeError) and any(text in str(error) for text in _TEXTS)
