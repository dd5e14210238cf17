"""A stored plan keeps its speed-up and its commands of `join`."""

import json
from pathlib import Path

import anabranch

stored, plan = json.loads(Path("plan/plan.json").read_text()), anabranch.Plan.load("plan")
assert plan.site_speedup == stored["site_speedup"] and list(plan.site_speedup_range) == stored["site_speedup_range"]
assert list(plan["auto"].join_commands) == stored["rows"][0]["join_commands"] != []
plan.save("plan")
