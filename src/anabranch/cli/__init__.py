"""The `anabranch` command line, with one module per command.

tyro joins unindented lines of a `DESCRIPTION` and does not wrap them, so paragraphs are indented to fit in 80 columns.
"""
