"""What collective operations take: the algorithms of MPI libraries, priced by formulas or by what was measured."""
