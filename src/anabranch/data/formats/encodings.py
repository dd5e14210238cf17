"""Detection of UTF-16 and UTF-32 text, with or without a byte-order mark."""

import codecs
import re

_SAMPLE_BYTES = 1 << 16
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",  # It begins like the mark of UTF-16.
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_CONTROL = re.compile(r"[\x00-\x08\x0e-\x19\x1c-\x1f]")  # Without whitespace, escape and the end-of-file mark of DOS.


def detect_wide_encoding(content: bytes) -> str | None:
    """Return the codec of `content`, which may be the start of a file, if it is UTF-16 or UTF-32. Else return None."""
    if marked := next((codec for mark, codec in _MARKS.items() if content.startswith(mark)), None):
        return marked
    sample = content[:_SAMPLE_BYTES]
    if b"\0" not in sample:  # In these encodings, every space and line break has a zero byte.
        return None
    if _decode_start(sample, "utf-8") and len(_CONTROL.findall(sample.decode("latin-1"))) < len(sample) / 10:
        return None  # UTF-8 with a few stray zeros
    scores = {}
    for codec in ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be"):
        if (text := _decode_start(sample, codec)) and not _CONTROL.search(text):
            spaces, plain = sum(map(text.count, " \t\n")), sum(map(str.isascii, text))
            if spaces or plain > len(text) / 2:
                scores[codec] = spaces, plain
    return max(scores, key=scores.__getitem__, default=None)


def is_binary(content: bytes) -> bool:
    """Return whether the start of `content` has more control characters than a text has."""
    sample = content[:_SAMPLE_BYTES]
    allowed = 0.1 if _decode_start(sample, "utf-8") else 0.02  # Zeros may separate the documents of a text.
    return len(_CONTROL.findall(sample.decode("latin-1"))) > max(4, allowed * len(sample))


def _decode_start(sample: bytes, codec: str) -> str:
    """Decode `sample`, which may end within a character. Return "" if it is invalid."""
    try:
        return codecs.getincrementaldecoder(codec)().decode(sample)
    except UnicodeDecodeError:
        return ""


def advise_conversion(content: bytes) -> str:
    """Return a sentence that says how to convert `content`, which is not UTF-8."""
    sample = content[:_SAMPLE_BYTES]
    is_western = sum(byte > 127 for byte in sample) <= len(sample) / 5 and not _CONTROL.search(sample.decode("latin-1"))
    if source := detect_wide_encoding(content) or ("latin1" if is_western else None):
        return f"Convert it, for example with: iconv -f {re.sub('-(?=[lb]e)', '', source)} -t utf-8"
    return "Save it as UTF-8, or convert it from its encoding with: iconv -f ENCODING -t utf-8"
