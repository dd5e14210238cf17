"""Tracking of which sites (machines or clusters that each train a copy of the model) take part in a training job.

    member.py         `Membership`: the calls with which training enters a job, runs rounds and admits newcomers
    protocol.py       `RoundProtocol`: one process's part in a round or a transfer, and when it drops a site
    admission.py      `Admission`: when a site may start, resume, restore or join a job
    verdicts.py       the rules for a bad update, for weights that have drifted, and for broken links
    group.py          Gloo connections between the members, and the messages that carry the state to a newcomer
    peers.py          `Peers`: pings over plain sockets, which find exits and broken links, and the site's own address
    store_client.py   `StoreClient`: reads and appends to the job's log of events, and exchanges heartbeats
    job.py            `Job`: the state that every process computes from that log
    settings.py       `SiteSettings`: how a process takes part, and what all sites must share
    system.py         the clock and the threads, and network.py the sockets: the parts that a simulation replaces

There is no leader. The store only puts the events in order, and the sites can restore all that it holds.
"""
