"""What the cells of an experiment are forked from in tests: as always, but the ranks that they start are warm, too."""

import os
import sys

import shortcuts
from warm_python import PROGRAM_IS

shortcuts.schedule_as_batch()
shortcuts.prepare_for_forking()
sys.executable = os.environ[PROGRAM_IS]
