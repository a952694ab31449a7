"""accelerate allows FSDP only on accelerators. This gives its state on the CPU what it would have there."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from accelerate import DistributedType
from accelerate.state import AcceleratorState


@contextmanager
def allow_fsdp_on_cpu() -> Iterator[None]:
    """Let an accelerator that is made within the context keep its `fsdp_plugin`; other ones have none."""
    initialize = AcceleratorState.__init__

    def initialize_with_plugin(state: Any, *positional: Any, **named: Any) -> None:
        initialize(state, *positional, **named)
        if (plugin := named.get("fsdp_plugin")) is not None:
            if state.mixed_precision != "no":
                plugin.set_mixed_precision(state.mixed_precision)
            state.distributed_type, state.fsdp_plugin = DistributedType.FSDP, plugin

    AcceleratorState._reset_state()
    with patch.object(AcceleratorState, "__init__", initialize_with_plugin), patch.dict("os.environ"):
        yield
