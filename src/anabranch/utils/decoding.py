"""The encoding of users' text files."""

# With more code pages, short Western tables are often taken for Cyrillic or Chinese.
_ENCODINGS = (
    *("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"),
    *("cp1252", "iso8859-1"),
)


def detect_encoding(content: bytes, examined: int | None = None) -> str | None:
    """Return the codec of `content`, or of that many `examined` bytes at its start. None means that it is no text."""
    import chardet  # slow to import

    size = examined or len(content) + 1
    return chardet.detect(
        content, max_bytes=size, include_encodings=_ENCODINGS, prefer_superset=True, compat_names=False
    )["encoding"]
