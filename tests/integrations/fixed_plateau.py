"""A fixed site that steps a `ReduceLROnPlateau`. The arguments are its number, that period and an address."""

import json
import sys
import warnings

import torch
from site_threads import make_model, take_step

import anabranch

site, period = map(int, sys.argv[1:3])
model = make_model()
optimizer = torch.optim.SGD(model.parameters(), 0.05)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
options = {"join": sys.argv[3], "site": str(site), "min_sites": 2, "out": "out", "scheduler": scheduler}
with (
    warnings.catch_warnings(record=True) as caught,
    anabranch.spread(model, optimizer, "allreduce", **options) as group,
):
    for step in range(1, 7):
        take_step(model, optimizer, site, step)
        if step % period == 0:
            scheduler.step(2.0 * site)
        if step % 3 == 0:
            assert group.mean(site) == 0.5
has_notice = any("Only some sites have stepped" in str(each.message) for each in caught)
print(json.dumps([scheduler.last_epoch, scheduler.best, has_notice]))
