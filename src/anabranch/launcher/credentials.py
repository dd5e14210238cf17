"""The signs by which a file or an argument looks like a key or another credential."""

import re
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Literal

_KEY_NAME = re.compile(r".*\.(token|pem|key|p12|pfx)|id_(rsa|dsa|ecdsa|ed25519)", re.IGNORECASE)
_KEY_CONTENT = re.compile(rb"PRIVATE KEY-----|anabranch\d+\.[\w.-]{80}")
_NAME = re.compile(
    r"kaggle\.json|.*\.env|_?netrc|rclone\.conf|((hf|access|auth|api|wandb|github).?)?token(\.(txt|json))?|"
    r"(.*[._-])?(secrets?|credentials?|passwords?|api.?keys?|service.?account)(\.(json|ya?ml|toml|txt|ini|cfg|py|sh))?|"
    r"client.secret.*\.json",
    re.IGNORECASE,
)
_VALUE = (
    r"\b(hf_[A-Za-z0-9]{30,}|gh[pousr]_[A-Za-z0-9]{30,}|github_pat_\w{30,}|sk-[\w-]{32,}|AKIA[0-9A-Z]{16}|"
    r"xox[abp]-[\w-]{20,}|AIza[\w-]{35})|://[^\s/:@]{1,60}:[^\s/:@]{3,100}@"
)
_SETTING = r"(?i:secret|passwo?r?d|(api|access|secret|wandb).?key|(auth|access|api|hf|hub|github).?token)"
_CONTENT = re.compile(rf"""{_VALUE}|{_SETTING}["']?\s*[:=]\s*["']?(?![a-z]+_[a-z_]+\b)[\w/+-]{{16,}}(?![\w/+.(\[-])""")
_OPTION = re.compile(rf"-*([\w-]+[._-])?{_SETTING}|--token")
_KEY_BYTES = 4096
_INSPECTED_BYTES = 64 << 10


def classify_file(path: Path) -> Literal["keys", "credential", ""]:
    """Return whether the file at `path` has "keys", which never travel, or looks like another "credential"."""
    with path.open("rb") as file:
        content = file.read(_INSPECTED_BYTES)
    names = {path.name, path.resolve().name}
    if _KEY_CONTENT.search(content[:_KEY_BYTES]) or any(map(_KEY_NAME.fullmatch, names)):
        return "keys"
    if any(map(_NAME.fullmatch, names)) or _KEY_CONTENT.search(content):
        return "credential"
    is_text = b"\0" not in content[:_KEY_BYTES] or content.startswith((b"\xff\xfe", b"\xfe\xff"))
    return "credential" if is_text and _CONTENT.search(content.replace(b"\0", b"").decode("latin-1")) else ""


def hide_credentials(text: str) -> str:
    """Return `text` without the words that look like a credential."""
    return re.sub(r"anabranch\d+\.[\w.-]{20,}", "(a secret)", re.sub(rf"({_CONTENT.pattern})\S*", "(a secret)", text))


def list_secret_arguments(words: Sequence[str]) -> list[str]:
    """Return a name for each of the `words` that looks like a credential, without its value."""
    names = []
    for number, (before, word) in enumerate(pairwise(words), 1):
        option, equals, value = word.partition("=") if re.match(r"[\w.-]+=", word) else (before, "", word)
        is_named = _OPTION.fullmatch(option) and len(value) >= 6 and not value.startswith("-")
        if is_named or _CONTENT.search(word):
            names.append(option if equals or option.startswith("-") else f"argument {number}")
        elif len(inner := word.split()) > 1:  # a line for a shell
            names += [name for name in list_secret_arguments(["", *inner]) if not name.startswith("argument")]
    return names
