"""Tests of the text and notebook representations of the result of `fit`."""

from dataclasses import replace
from xml.etree import ElementTree

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import anabranch

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module")
def result() -> anabranch.Fit:
    return anabranch.fit(nn.Linear(4, 2), (X, (X[:, 0] > 0).long()), workers=2, epochs=3, progress=False)


def test_repr_shows_test_metrics_epochs_and_workers(result: anabranch.Fit) -> None:
    error, seconds = f"{result.test_error:.2%}", f"{result.seconds:.1f}"
    assert (
        repr(result)
        == f"Fit: test error {error}; 3 epochs in {seconds} s; 2 workers (averaging); {result.data_description}"
    )
    regression = anabranch.fit(nn.Linear(4, 1), (X, X[:, :1]), loss=F.mse_loss, epochs=1, progress=False)
    assert repr(regression).startswith(f"Fit: test loss {regression.test_loss:.4g}; 1 epoch in ")
    assert "; 1 worker; " in repr(regression)
    measured = replace(result, summary=result.summary | {"metrics": {"f1": 0.91234, "recall": None}})
    assert f"test error {error}, f1 0.9123, recall n/a; " in repr(measured)


def test_html_repr_draws_the_error_curve_in_the_notebook_text_color(result: anabranch.Fit) -> None:
    page = ElementTree.fromstring(result._repr_html_())
    line = page.find(".//polyline")
    assert line is not None
    heights = [float(point.split(",")[1]) for point in line.attrib["points"].split()]
    assert len(heights) == 3
    assert heights == sorted(heights), "falling errors have increasing y coordinates"
    assert "currentColor" in result._repr_html_()
    assert "<script" not in result._repr_html_()
    assert page.findtext("div") == repr(result)


def test_html_repr_escapes_the_data_description(result: anabranch.Fit) -> None:
    named = replace(result, summary=result.summary | {"read": "<b>&</b>"})
    assert "<b>" not in named._repr_html_()
    assert "&lt;b&gt;&amp;" in named._repr_html_()


def test_html_repr_has_no_curve_without_epochs(result: anabranch.Fit) -> None:
    assert "<svg" not in replace(result, epochs=())._repr_html_()
