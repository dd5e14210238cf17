"""docs/troubleshooting.md: the quoted messages occur in the source."""

import re

from markdown_pages import ROOT, read

PAGE = "docs/troubleshooting.md"
OPEN_MPI_MESSAGE = "There are not enough slots available"
MPI4PY_MESSAGE = "cannot load MPI library"


def test_quoted_messages_occur_in_the_source() -> None:
    source = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "src").rglob("*.py"))
    symptoms = re.findall(r"^(?:\| |- \*\*)(`.*?)(?: \||\*\*)", read(PAGE), re.MULTILINE)
    quotes = [quote.strip("… ") for symptom in symptoms for quote in re.findall(r"`(.*?)`", symptom)]
    assert len(quotes) > 10
    assert [quote for quote in quotes if quote not in source] == [OPEN_MPI_MESSAGE, MPI4PY_MESSAGE]
