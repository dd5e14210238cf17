"""`host` and `join`, which run the command of any training tool as a site.

    host.py, join.py   the two commands, once their options are parsed
    check.py           the trial run of a command, whose other half is `check`
    sending.py         the files that `host` offers
    fetching.py        another site's decision on that offer, with download.py and questions.py
    packages.py        the packages that the command imports, and environment.py their installation at another site
    lasting.py         the tokens for all jobs of a folder, and staying.py the `join` that waits for each
    failures.py        the report of another site's error to the host
    folder.py          the hidden folder with the jobs, keys and logs
    coordinator.py     the coordinator of `host`, and its addresses
    command.py         one running command and its tree of processes
    boot/, hooks.py, trainers.py, reporting.py   the code that runs inside those processes

The launcher's own process imports neither torch nor tyro. It only hands a `HostedSite` to the command, whose trainer is
attached by the `SpreadCallback` that a user could have added.
"""
