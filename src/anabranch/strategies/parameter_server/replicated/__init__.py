"""Copies of every shard on several servers, so that a run outlives the death of any of them.

Chilimbi, Suzue, Apacible & Kalyanaraman 2014, "Project Adam: building an efficient and scalable deep learning training
system", section 3.3: each shard has three copies, one of them primary, which passes updates on; when a server is lost,
another copy becomes primary, and a new one is made elsewhere. Who is lost is said by MPI, the same to all in the end.

    worker ──push 7──► primary ──push 7──► the other holders        in the order in which the primary applies them
           ◄──done─────        ◄──ack─────

A worker asks again, with the same number, what a server has not answered when it dies; a holder knows the numbers.
"""
