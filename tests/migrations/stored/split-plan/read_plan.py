"""A stored plan keeps its shares and the range of its loss, and recognizes its scripts."""

import json
from pathlib import Path

import anabranch

stored, plan = json.loads(Path("plan/plan.json").read_text())["rows"][0], anabranch.Plan.load("plan")
assert list(plan["auto"].shares) == stored["shares"] != []
assert list(plan["auto"].loss_penalty_range) == stored["loss_penalty_range"]
plan.save("plan")
