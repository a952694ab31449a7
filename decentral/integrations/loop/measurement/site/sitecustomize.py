"""Python runs this file first in each process of a command of `decentral compare`, which has its folder on PYTHONPATH.

Once the process has imported torch, the calls of its DDP models go to `ddp_script.py`. Importing torch here would come
before the script has set its environment variables.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import ModuleType
from typing import Any

_OBSERVER = "decentral.integrations.loop.measurement.ddp_script"


class _TorchFinder:
    """Leaves torch to the other finders, and adds a call to its loading."""

    def __init__(self) -> None:
        self._is_searching = False

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != "torch" or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = find_spec(name)
        finally:
            self._is_searching = False
        if spec is not None and spec.loader is not None:
            load = spec.loader.exec_module

            def load_and_observe(module: ModuleType) -> None:
                load(module)
                _observe_ddp()

            spec.loader.exec_module = load_and_observe  # type: ignore[method-assign]
        return spec


def _observe_ddp() -> None:
    if find_spec("decentral") is None:
        sys.stderr.write(f"decentral: found no decentral for {sys.executable}; install it there\n")
        return

    def before_forward(ddp: Any) -> None:
        import_module(_OBSERVER).SCRIPT.see_forward(ddp)

    def hold_hook(ddp: Any, state: Any, hook: Any) -> bool:
        return bool(import_module(_OBSERVER).SCRIPT.hold_hook(ddp, state, hook))

    import_module("decentral.patches.ddp_calls").intercept_ddp(before_forward, hold_hook)


def _run_hidden_file() -> None:
    """Run the `sitecustomize` that Python would have found without this folder."""
    folder = Path(__file__).parent
    spec = PathFinder.find_spec(__name__, [entry for entry in sys.path if Path(entry) != folder])
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _TorchFinder())
    _run_hidden_file()
