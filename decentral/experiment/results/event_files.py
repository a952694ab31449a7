"""Writes a run's evaluations as TensorBoard events, if the experiment has `tensorboard: true`."""

from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from decentral.errors import MissingEnvironmentError
from decentral.experiment.results.evaluation import Evaluation

MAX_NODE_CURVES = 16
"""Number of nodes, counted from node 0, that get curves of their own."""


class EventWriter:
    """Keeps the folder `tensorboard` of a run up to date with the run's evaluations.

    Args:
        run: the run folder.
        metric: name of the user's own score; empty if there is none.

    Raises:
        MissingEnvironmentError: tensorboard is not installed.
    """

    def __init__(self, run: Path, metric: str) -> None:
        if find_spec("tensorboard") is None:
            raise MissingEnvironmentError('`tensorboard: true` needs its package: pip install "decentral[tensorboard]"')
        self._folder = run / "tensorboard"
        self._metric = metric
        self._written_rows = 0
        self._writer: Any = None

    def write(self, rows: Sequence[Evaluation]) -> None:
        """Write the evaluations that are new since the last call.

        The first call deletes the events of an earlier attempt at the run.

        Args:
            rows: all evaluations so far.
        """
        if self._writer is None:
            from torch.utils.tensorboard import SummaryWriter

            for file in self._folder.glob("events.out.tfevents.*"):
                file.unlink(missing_ok=True)
            self._writer = SummaryWriter(self._folder)
        for row in rows[self._written_rows :]:
            for tag, value in self._list_scalars(row):
                if value is not None:
                    self._writer.add_scalar(tag, value, row.round)
        self._written_rows = len(rows)
        self._writer.flush()

    def _list_scalars(self, row: Evaluation) -> Iterator[tuple[str, float | None]]:
        yield "train/loss", row.loss
        yield "train/seconds", row.seconds
        yield "test/loss", row.test_loss
        # In a dict, since a metric that is named `accuracy` replaces the built-in one.
        yield from {"test/accuracy": row.accuracy, f"test/{self._metric}": row.metric}.items()
        yield "nodes/consensus_distance", row.consensus_distance
        yield "nodes/bytes_sent", row.bytes_per_node
        yield "nodes/living", len(row.living_nodes)
        by_node: dict[str, Sequence[float | None]] = {
            "test_loss": row.node_test_loss,
            "accuracy": row.node_accuracy or [],
            "steps": row.free_run.steps if row.free_run else [],
        }
        for name, values in by_node.items():
            for node, value in enumerate(values[:MAX_NODE_CURVES]):
                yield f"node_{name}/{node}", value

    def close(self) -> None:
        """End the writer's thread."""
        if self._writer is not None:
            self._writer.close()
