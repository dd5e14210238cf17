"""Module that the experiments' fork server preloads in tests. It makes their ranks use the warm Python too."""

import os
import sys

import shortcuts
from warm_python import PYTHON_ENV_VAR

shortcuts.schedule_as_batch()
shortcuts.prepare_for_forking()
sys.executable = os.environ.get(PYTHON_ENV_VAR, sys.executable)  # A later test may start the server again.
