"""The path for sites on the open internet: the coordinator relays everything over one TLS port.

Sites connect only outward. Each process has one *control* connection, a WebSocket, for events and heartbeats. For the
data, the members open a few more connections, the *lanes*, which all of their peers share.

    tokens.py     a token, and the address at which it is used
    reaching.py   the choice among a token's addresses
    messages.py   the limits, and the parsers of all that a site sends
    frames.py     either end of a lane, and local.py the socket for those that stay on one machine

    dialer.py     a site's requests: the pinned certificate, the proxy, and the causes of a failure
    client.py     `RelayClient`: the control connection
    link.py       `RelayConnections`: the lanes, over which streams.py carries the tensors

    keys.py       the coordinator's folder, with its certificate and the hashes of the tokens
    port.py       TLS, and the limits on clients that have not authenticated
    server.py     `RelayServer`: the routes, and who may use them
    hub.py        the job and the heartbeats, and switch.py the forwarding between lanes
    pages.py      the status as HTML and as Prometheus metrics

    offer.py      the command and the files of `anabranch host`, and files.py their transfer
    tickets.py    the exchange of a lasting token for one of the present job

Cryptography and sockets are those of Python's `ssl`, aiohttp and the package cryptography.
"""
