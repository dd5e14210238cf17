"""The exact steps, the rounds and the tuning of one site.

An exact step takes this way, from a user's loop or from `task_steps.py`:

    site_steps.py         decides whether the site's steps are exact or local, with `tuner.py`
    exact_steps.py        runs the round of one step
    gradient_exchange.py  averages its gradients
    elastic_group.py      proposes and commits any round, through the package `sites`

Local steps are those of a strategy, which reaches the other sites through `strategies/runtime/sites.py`.
`site_mean.py` averages their updates. `site_loop.py` says what a site asks of the loop around it.
"""
