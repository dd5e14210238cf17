"""How a run becomes a site of a job: it describes the job, or adopts the description that another site has given."""
