"""The versions that the upgrade benchmark and the upgrade fault tests upgrade between.

The environment variable STEP selects a "minor" (default) or a "patch" upgrade.
"""

import os

from tests.lab.artifacts import CURRENT, PREVIOUS_MINOR, PREVIOUS_PATCH

SUITE = "trixie"
OLD = {"minor": PREVIOUS_MINOR, "patch": PREVIOUS_PATCH}[os.environ.get("STEP") or "minor"]
NEW = CURRENT
