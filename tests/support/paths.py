"""Locate files of the repository, independent of where a test module is."""

from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
