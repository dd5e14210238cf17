"""The entry point of `python -m anabranch`."""

import sys

from anabranch.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
