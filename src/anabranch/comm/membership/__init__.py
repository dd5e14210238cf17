"""Membership of sites that start separately, fail, and join a running job. They meet at a torch key-value store.

    job.py      the state of a job, which every process computes from one log of events
    board.py    the connection to the store: that log, and the heartbeats
    group.py    Gloo connections between the members, and the transfer of a state to a newcomer
    lane.py     what each process of a site does in the background to get a place in the job and through a round
    member.py   the site as a whole, which training calls

There is no leader. The store only puts the events in order, and the sites can restore all that it holds.
"""
