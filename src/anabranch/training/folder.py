"""Former names, kept until their importers have been updated."""

from anabranch.training.resume import load_run_config, resume_config
from anabranch.training.run_directory import RunDirectory, claim_run_path, default_run_path

RunFolder = RunDirectory
default_path = default_run_path
claimed_path = claim_run_path
saved_config = load_run_config
resumed_config = resume_config

__all__ = ["RunFolder", "claimed_path", "default_path", "resumed_config", "saved_config"]
