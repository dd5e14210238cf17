"""Tracking of which sites (machines or clusters that each train a copy of the model) take part in a training job.

    member.py         `Membership`: the calls with which training enters a job, runs rounds and admits newcomers
    protocol.py       `RoundProtocol`: one process's decisions in the background, such as when to drop a site
    group.py          Gloo connections between the members, and the messages that carry the state to a newcomer
    store_client.py   `StoreClient`: reads and appends to the job's log of events, and exchanges heartbeats
    job.py            `Job`: the state that every process computes from that log

There is no leader. The store only puts the events in order, and the sites can restore all that it holds.
"""
