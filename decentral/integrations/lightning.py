"""A strategy for the Trainer of PyTorch Lightning.

trainer = Trainer(accelerator="auto", strategy=GossipStrategy(algorithm="dsgd", topology="ring"))
"""

import os
from typing import Any

from torch.optim import Optimizer

try:
    from lightning.pytorch.strategies import DDPStrategy
except ModuleNotFoundError:
    from pytorch_lightning.strategies import DDPStrategy

from decentral.errors import ConfigError
from decentral.integrations.loop import api
from decentral.runtime.launch.process_settings import use_environment


class GossipStrategy(DDPStrategy):  # type: ignore[misc]
    """Trains with `decentral.wrap` in place of DDP; start the script as any other, such as by torchrun.

    Args:
        arguments: of `decentral.wrap`, such as algorithm and topology.
    """

    strategy_name = "gossip"

    def __init__(self, **arguments: Any) -> None:
        super().__init__()
        self._arguments = arguments

    def setup_environment(self) -> None:
        self.set_world_ranks()
        # Without another launcher, Lightning starts the ranks itself, and leaves out this variable.
        with use_environment({"RANK": str(self.global_rank)} if "MASTER_ADDR" in os.environ else {}):
            api.ensure_init()
        super().setup_environment()

    def configure_ddp(self) -> None:
        """Leave the model as it is: `setup_optimizers` wraps it."""

    def setup_optimizers(self, trainer: Any) -> None:
        super().setup_optimizers(trainer)
        if len(self.optimizers) != 1:
            raise ConfigError(
                f"configure_optimizers returned {len(self.optimizers)} optimizers; GossipStrategy takes one, over all "
                "parameters that are trained"
            )
        self.optimizers: list[Optimizer] = [api.wrap(self.model, self.optimizers[0], **self._arguments)[1]]
