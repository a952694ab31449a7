"""What `decentral compare` tells the user of an unchanged DDP script: its communication ratio, and the line to add."""

from dataclasses import dataclass, fields
from typing import Self

from decentral.compression.trees.bit_choice import format_ratio
from decentral.experiment.script_comparison.rank_logs import RunLogs

WORTHWHILE = 1.05
"""The smallest estimated speed-up for which the hook is advised."""


@dataclass(frozen=True)
class Advice:
    """What the hook has measured and chosen in a few steps of the script; the numbers are as in `decentral.stats`."""

    bits: float
    ratio: float
    speedup: float
    ranks_per_node: int | None
    is_on_subgroup: bool

    @classmethod
    def read(cls, logs: RunLogs) -> Self | None:
        """Return the advice in the logs of a run, which need have only this host's ranks; None if they have none."""
        events = logs.find("advice").values()
        if not events:
            return None
        slowest = min(events, key=lambda event: event["speedup"])
        return cls(*(slowest[field.name] for field in fields(cls)))

    @property
    def line(self) -> str | None:
        """The line to add after the script has built its DDP; None if that would not pay."""
        if self.speedup < WORTHWHILE:
            return None
        nodes = "" if self.ranks_per_node is None else f", ranks_per_node={self.ranks_per_node}"
        group = ", process_group=model.process_group" if self.is_on_subgroup else ""
        return f"model.register_comm_hook(decentral.TreeState(bits={self.bits:g}{nodes}{group}), decentral.tree_hook)"

    def describe(self) -> str:
        """Return the text for the user."""
        measured = f"The communication ratio is {format_ratio(self.ratio)}."
        if self.line is None:
            return f"{measured} Keep DDP as it is: the hook's estimated speed-up is {self.speedup:.2f}x."
        return (
            f"{measured} For an estimated speed-up of {self.speedup:.1f}x over plain DDP, import decentral, and add "
            f"this line after `model = DistributedDataParallel(...)`, in place of any other hook:\n\n"
            f"    {self.line}\n\nThen run this command again to measure the speed-up."
        )
