"""The way to a host without a reachable port: TCP connections inside iroh, which punches holes through routers.

    site -> loopback -> its tunnel  ==  QUIC, direct or through a relay of iroh  ==  host's tunnel -> coordinator

Our TLS and the tokens run inside, unchanged. Each tunnel is a process, because iroh's threads would not survive the
forks of a loader. Only `endpoint.py` imports iroh.
"""
