"""In the light installation, each feature that lacks a package must name it. `.ci/light` runs this."""

import subprocess
from pathlib import Path

import anabranch.integrations.frameworks.attach  # what the trainer callbacks share
from anabranch.cli.main import COMMANDS

FEATURES = {
    "from anabranch import fit": "tyro",
    "from anabranch import plan": "tyro",
    "from anabranch import compare": "pandas",
    "from anabranch import MLPClassifier": "scikit-learn",
    "from anabranch.estimators import BernoulliRBM": "scikit-learn",
    "from anabranch.comm import MpiCommunicator": "mpi4py",
    "import anabranch.integrations.lightning": "lightning",
    "import anabranch.integrations.transformers": "transformers",
    "anabranch.load('table.csv')": "pandas",
}


def names(package: str, message: str) -> bool:
    return package in " ".join(message.split()).partition("pip install")[2].replace(".", " ").split()


Path("table.csv").write_text("a,b\n1,0\n2,1\n")
for statement, package in FEATURES.items():
    message = "no error"
    try:
        exec(statement, {"anabranch": anabranch})
    except ImportError as error:
        message = str(error)
    assert names(package, message), (statement, message)

for command in COMMANDS:
    result = subprocess.run(["anabranch", command], capture_output=True, text=True, check=False)
    assert result.returncode == 2, result
    assert result.stderr.startswith("anabranch: "), result
    assert names("tyro", result.stderr), result
    assert "Traceback" not in result.stderr, result
