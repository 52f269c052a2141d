"""Generates the calls and their types whenever the package is built from the repository."""

import runpy
import shutil
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class Generate(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        here = Path(self.root)
        # A source distribution has the generated files, and no repository around it.
        if not (here / "PKG-INFO").exists():
            runpy.run_path(str(here / "generate.py"), run_name="__main__")
            shutil.copy(here / "../../LICENSE", here)
