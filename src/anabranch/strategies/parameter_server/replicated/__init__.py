"""Parameter servers that replicate every shard, so that training survives the failure of any server.

The design follows Chilimbi, Suzue, Apacible & Kalyanaraman 2014, "Project Adam: building an efficient and scalable deep
learning training system", section 3.3. There, each shard has three copies, and the primary copy forwards updates to the
others. When a server fails, another copy becomes the primary and a new copy is created elsewhere. Here, MPI reports the
failures, and all ranks eventually learn of the same ones.

    worker ──push 7──► primary ──push 7──► backups        in the order in which the primary applies the pushes
           ◄──done─────        ◄──ack─────

If a server fails before it replies, the worker sends the request to the new primary. Pushes are numbered, so a server
can recognize a repeated push and does not apply it twice.
"""
