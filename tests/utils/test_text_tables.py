"""Text tables and wrapped sentences fit the terminal without cutting a word."""

import io
import random
from collections import Counter

import pytest
from rich.cells import cell_len

from anabranch.utils.formatting import wrap_lines
from anabranch.utils.output import wrap_for_stream
from anabranch.utils.tables import format_table

HEADERS = ("strategy", "time per epoch", "test error")
ROWS = [("streaming-diloco --every 16", "1.20 s", "5.0 ± 0.1%"), ("allreduce", "31.0 s", "4.0 ± 0.2%")]


def test_headers_wrap_first_then_text_and_then_the_table_is_split() -> None:
    assert format_table(HEADERS, ROWS, width=80)[0] == "strategy                     time per epoch  test error"
    assert format_table(HEADERS, ROWS, width=50)[:2] == [
        "                             time per",
        "strategy                        epoch  test error",
    ]
    assert format_table(HEADERS, ROWS, width=40)[-3:] == [
        "streaming-diloco  1.20 s  5.0 ± 0.1%",
        "  --every 16",
        "allreduce         31.0 s  4.0 ± 0.2%",
    ]
    first, second = "\n".join(format_table(HEADERS, ROWS, width=34)).split("\n\n")
    assert first.splitlines()[-1].split() == ["allreduce", "31.0", "s"]
    assert second.splitlines()[-1].split() == ["allreduce", "4.0", "±", "0.2%"]


@pytest.mark.slow
def test_random_tables_fit_and_keep_every_word() -> None:
    rng = random.Random(0)

    def make_text(words: int, length: int) -> str:
        return " ".join("".join(rng.choices("abc-数", k=rng.randint(1, length))).strip("-") + "x" for _ in range(words))

    for _ in range(200):
        columns = rng.randint(1, 14)
        headers = [make_text(rng.randint(1, 4), 8) for _ in range(columns)]
        rows = [[make_text(rng.randint(0, 4), 30), *(make_text(1, 8) for _ in headers[1:])] for _ in range(3)]
        lines = format_table(headers, rows, width=80)
        assert max(map(cell_len, lines)) <= 80
        expected = Counter(word for row in (headers, *rows) for cell in row for word in cell.split())
        printed = Counter(word for line in lines if line.strip("-") for word in line.split())
        assert printed >= expected
        assert printed.keys() == expected.keys()


def test_sentences_are_not_wrapped_inside_names() -> None:
    assert wrap_lines("use streaming-diloco with /a/very/long/path", 14) == [
        "use",
        "  streaming-diloco",
        "  with",
        "  /a/very/long/path",
    ]


def test_sentences_are_wrapped_only_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("COLUMNS", "10")
    assert wrap_for_stream("one two three", Terminal()) == ["one two", "  three"]
    assert wrap_for_stream("one two three", io.StringIO()) == ["one two three"]
