"""Progress display in notebooks: one line per task, overwritten in place."""

import io
from unittest.mock import Mock, patch

from rich.console import Console

from anabranch import Epoch, TaskInfo
from anabranch.training.callbacks import progress
from anabranch.training.callbacks.progress import NotebookDisplay, make_display


def render_lines(text: str) -> list[str]:
    """Return the lines as a notebook shows them, where text after a carriage return overwrites the line."""
    lines = []
    for line in text.split("\n"):
        shown = ""
        for part in line.split("\r"):
            shown = part + shown[len(part) :]
        lines.append(shown.rstrip())
    return lines


def test_notebook_display_overwrites_the_same_progress_line_every_epoch() -> None:
    stream, clock = io.StringIO(), Mock(side_effect=range(1000))
    with patch.object(progress.time, "monotonic", clock):
        display = NotebookDisplay(Console(file=stream, force_jupyter=False, width=200))
        display.on_task_begin(TaskInfo("training", 12, 5))
        for epoch in range(12):
            display.on_epoch(Epoch("training", epoch + 1, "loss", 0.5, 0.5, 10, 0.1, 0.0, steps=5, last=epoch == 11))
        display.print_status("done")
        display.close()
    first, second, *rest = render_lines(stream.getvalue())
    assert first == "training: up to 12 epochs of 5 steps"
    assert second.startswith("training: epoch 12/12, loss 0.5, ")
    assert second.endswith("samples/s, done"), "an earlier, longer line must be fully overwritten"
    assert rest == ["done", ""]
    assert "epoch 5/12" in stream.getvalue()


def test_notebook_display_is_selected_in_jupyter() -> None:
    with patch("rich.console._is_jupyter", return_value=True):
        assert isinstance(make_display(), NotebookDisplay)
    assert not isinstance(make_display(), NotebookDisplay)
