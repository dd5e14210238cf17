"""Shared assertions for the tests of IDX files."""

import numpy as np
from data_helpers import digits_like

from anabranch.data.formats.content import Content


def check_digits(content: Content, *, tested: bool = True, notes: tuple[str, ...] = ()) -> None:
    """Assert that `content` holds the data written by `write_idx_folder`."""
    assert content.images
    assert np.array_equal(content.x, digits_like(30, seed=30)[0])
    assert content.y is not None
    assert np.array_equal(content.y, np.arange(30) % 10)
    if tested:
        assert content.x_test is not None
        assert content.y_test is not None
        assert np.array_equal(content.x_test, digits_like(10, seed=10)[0])
        assert np.array_equal(content.y_test, np.arange(10))
    else:
        assert (content.x_test, content.y_test) == (None, None)
    assert content.notes == notes
