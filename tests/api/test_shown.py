"""How the result of `fit` reads, on a line and in a notebook."""

from dataclasses import replace
from xml.etree import ElementTree

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import anabranch

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module")
def found() -> anabranch.Fit:
    return anabranch.fit(nn.Linear(4, 2), (X, (X[:, 0] > 0).long()), workers=2, epochs=3, progress=False)


def test_a_line_says_how_good_it_is_and_what_was_done(found: anabranch.Fit) -> None:
    error, seconds = f"{found.test_error:.2%}", f"{found.seconds:.1f}"
    assert (
        repr(found)
        == f"Fit: test error {error}; 3 epochs in {seconds} s; 2 workers (averaging); {found.data_description}"
    )
    squares = anabranch.fit(nn.Linear(4, 1), (X, X[:, :1]), loss=F.mse_loss, epochs=1, progress=False)
    assert repr(squares).startswith(f"Fit: test loss {squares.test_loss:.4g}; 1 epoch in ")
    assert "; 1 worker; " in repr(squares)
    measured = replace(found, summary=found.summary | {"metrics": {"f1": 0.91234, "recall": None}})
    assert f"test error {error}, f1 0.9123, recall no number; " in repr(measured)


def test_a_notebook_has_the_curve_in_its_own_colours(found: anabranch.Fit) -> None:
    page = ElementTree.fromstring(found._repr_html_())
    line = page.find(".//polyline")
    assert line is not None
    heights = [float(point.split(",")[1]) for point in line.attrib["points"].split()]
    assert len(heights) == 3
    assert heights == sorted(heights), "errors that fall, from the top"
    assert "currentColor" in found._repr_html_()
    assert "<script" not in found._repr_html_()
    assert page.findtext("div") == repr(found)


def test_what_data_are_called_is_no_markup(found: anabranch.Fit) -> None:
    named = replace(found, summary=found.summary | {"read": "<b>&</b>"})
    assert "<b>" not in named._repr_html_()
    assert "&lt;b&gt;&amp;" in named._repr_html_()


def test_a_run_that_was_finished_before_has_no_curve(found: anabranch.Fit) -> None:
    assert "<svg" not in replace(found, epochs=())._repr_html_()
