"""A run's evaluations as events for TensorBoard, through torch's own writer."""

from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from decentral.errors import MissingEnvironmentError
from decentral.experiment.results.evaluation import Evaluation

MOST_NODES = 16
"""That get curves of their own."""


class EventWriter:
    """Keeps the folder `tensorboard` of a run in step with its evaluations.

    Args:
        metric: name of the experiment's further score.

    Raises:
        MissingEnvironmentError: tensorboard is not installed.
    """

    def __init__(self, run: Path, metric: str) -> None:
        if find_spec("tensorboard") is None:
            raise MissingEnvironmentError('`tensorboard: true` needs its package: pip install "decentral[tensorboard]"')
        self._folder = run / "tensorboard"
        self._metric = metric
        self._count = 0
        self._writer: Any = None

    def write(self, rows: Sequence[Evaluation]) -> None:
        """Write those of all evaluations that are new. The first call replaces what an earlier attempt has written."""
        if self._writer is None:
            from torch.utils.tensorboard import SummaryWriter

            for file in self._folder.glob("events.out.tfevents.*"):
                file.unlink(missing_ok=True)
            self._writer = SummaryWriter(self._folder)
        for row in rows[self._count :]:
            for tag, value in self._list_scalars(row):
                if value is not None:
                    self._writer.add_scalar(tag, value, row.round)
        self._count = len(rows)
        self._writer.flush()

    def _list_scalars(self, row: Evaluation) -> Iterator[tuple[str, float | None]]:
        yield from {"train/loss": row.loss, "train/seconds": row.seconds, "test/loss": row.test_loss}.items()
        yield from {"test/accuracy": row.accuracy, f"test/{self._metric}": row.metric}.items()
        yield from {"nodes/consensus_distance": row.consensus_distance, "nodes/bytes_sent": row.bytes_per_node}.items()
        yield "nodes/living", len(row.living_nodes)
        by_node = {
            "test_loss": row.node_test_loss,
            "accuracy": row.node_accuracy,
            "steps": row.free_run and row.free_run.steps,
        }
        for name, values in by_node.items():
            yield from ((f"node_{name}/{node}", value) for node, value in enumerate((values or [])[:MOST_NODES]))

    def close(self) -> None:
        """End the writer's thread."""
        if self._writer is not None:
            self._writer.close()
