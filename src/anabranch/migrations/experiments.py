"""The files of comparisons, sweeps and reproductions that earlier releases wrote."""

from collections.abc import Mapping
from typing import Any

from anabranch.migrations.config import find_holdout
from anabranch.migrations.options import upgrade_arguments, upgrade_options

Json = dict[str, Any]

TERMS_FORMAT = 6
_HEADERS = {"times as fast": "speed-up", "% wrong": "% error", "MB a worker sent": "MB sent per worker"}
_LABELS = {"foretold": "predicted", "in step": "synchronous", "pictures": "images"}


def upgrade_terms(stored: Mapping[str, Any]) -> Json:
    """Return the content of a `terms.json`, whose format must not be newer than today's."""
    number = stored.get("format", 1)
    if number == TERMS_FORMAT:
        return dict(stored)
    if number == 5:  # It left out the rule that was then the default.
        return {**stored, "format": TERMS_FORMAT, "holdout": stored.get("holdout") or "content"}
    terms: dict[str, Any] = {"defaults": "plain"} | upgrade_options(stored) | {"format": TERMS_FORMAT}
    options = upgrade_arguments(terms.get("options", ()))
    rules = terms.pop("rules", 1)
    if rules == 2:
        rules = 4 if number < 3 else 5
    if rules <= 4 and "--target" in options and "--scale" not in options:  # Today's default differs.
        options += ["--scale", "standard"]
    data = options[options.index("--data") + 1] if "--data" in options else ""
    terms["holdout"] = find_holdout(rules, data)
    terms["reader"] = rules
    if number < 4:
        terms["is_basic"] = True
    contenders = [
        each | {"options": upgrade_arguments(each.get("options", ()))} for each in terms.get("contenders", ())
    ]
    return terms | {"options": options, "contenders": contenders}


def upgrade_comparison(stored: Mapping[str, Any]) -> Json:
    """Return the content of a `comparison.json`."""
    tables = [table | {"heads": list(map(_upgrade_header, table["heads"]))} for table in stored.get("tables", ())]
    return {**stored, "terms": upgrade_terms(stored["terms"]), "tables": tables}


def _upgrade_header(header: str) -> str:
    for old, new in _HEADERS.items():
        header = header.replace(old, new)
    return header


def upgrade_label(label: str) -> str:
    """Return the label of a row or a series in a reproduction's `results.json`."""
    prefix, comma, rest = label.partition(",")
    return f"{_LABELS.get(prefix, prefix)}{comma}{rest}"


def has_long_links(cluster: Any) -> bool:
    """Return whether a simulation with that stored `cluster` prices long links, as releases before 0.3 did not."""
    network = cluster.get("network") if isinstance(cluster, Mapping) else None
    return not isinstance(network, Mapping) or bool(network.get("long_links"))
