"""Sphinx configuration. Build the site with `sphinx-build -W docs build/site`."""

import os
import re
import runpy
from pathlib import Path
from typing import Any

from sphinx.application import Sphinx

import anabranch

project = "Anabranch"
author = "the Anabranch developers"
release = version = anabranch.__version__

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx_copybutton",
    "sphinx_design",
]
default_role = "code"  # `like this`, in docstrings
html_show_copyright = False

myst_enable_extensions = ["colon_fence", "deflist"]
myst_heading_anchors = 3

autodoc_default_options = {
    "members": True,
    # Methods that scikit-learn adds to every estimator.
    "exclude-members": "set_fit_request, set_partial_fit_request, set_score_request, get_metadata_routing, set_output",
}
# These are optional, and not in the docs extra.
autodoc_mock_imports = ["transformers", "lightning", "pytorch_lightning", "accelerate"]
autodoc_member_order = "bysource"
autodoc_inherit_docstrings = False
autodoc_typehints = "signature"
autodoc_typehints_format = "short"
autodoc_preserve_defaults = True
napoleon_use_ivar = True
python_use_unqualified_type_names = True
python_maximum_signature_line_length = 88

copybutton_exclude = ".linenos, .gp, .go"
os.environ["COLUMNS"] = "100"  # width of the commands' help
os.environ["NO_COLOR"] = "1"

html_theme = "furo"
html_title = "Anabranch"
html_static_path = ["site"]
html_css_files = ["site.css"]
html_copy_source = False
html_show_sourcelink = False

_expand_page = runpy.run_path(str(Path(__file__).with_name("site_pages.py")))["expand_page"]
_append_toctrees = runpy.run_path(str(Path(__file__).with_name("navigation.py")))["append_toctrees"]


def expand_source(_app: Sphinx, name: str, source: list[str]) -> None:
    """Add the navigation, docstrings, code listings and help that the page's plain Markdown refers to."""
    source[0] = _expand_page(name, _append_toctrees(source[0]) if name == "index" else source[0])


def escape_underscores(*arguments: Any) -> None:
    """Escape the trailing underscore of fitted attributes, because `name_` is a reference in reStructuredText."""
    lines = arguments[-1]
    lines[:] = [re.sub(r"^:ivar (\w+)_:", r":ivar \1\\_:", line) for line in lines]


def setup(app: Sphinx) -> None:
    """Register the hooks with Sphinx."""
    app.connect("source-read", expand_source)
    app.connect("autodoc-process-docstring", escape_underscores, priority=600)  # after napoleon
