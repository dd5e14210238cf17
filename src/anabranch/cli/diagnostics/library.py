"""Names the MPI library that mpi4py loads, as JSON. A process of its own: a broken library may end or hang it.

`python -m anabranch.cli.diagnostics.library` starts no MPI.
"""

import json

from anabranch.utils.launch_info import mpi_library


def main() -> None:
    """Print {"vendor": …, "version": …, "path": …}."""
    import mpi4py

    mpi4py.rc.initialize = False  # to ask for the version is allowed before
    from mpi4py import MPI

    vendor, version = MPI.get_vendor()
    print(json.dumps({"vendor": vendor, "version": ".".join(map(str, version)), "path": mpi_library()}))


if __name__ == "__main__":
    main()
