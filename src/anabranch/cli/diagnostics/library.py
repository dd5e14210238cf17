"""A script that prints, as JSON, which MPI library mpi4py loads.

It runs in a separate process, because a broken library may crash or hang. Run it with
`python -m anabranch.cli.diagnostics.library`. It does not initialize MPI.
"""

import json

from anabranch.utils.launch_info import mpi_library


def main() -> None:
    """Print the vendor, version and path of the MPI library as a JSON object."""
    import mpi4py

    mpi4py.rc.initialize = False  # MPI allows querying the version before initialization
    from mpi4py import MPI

    vendor, version = MPI.get_vendor()
    print(json.dumps({"vendor": vendor, "version": ".".join(map(str, version)), "path": mpi_library()}))


if __name__ == "__main__":
    main()
