"""What `export` says of the model that it takes."""

import pytest
import torch

from decentral.errors import Notice
from decentral.experiment.exporting.export import RunModels, select_model
from tests.experiment.results.metric_rows import row


def source(round: int, accuracies: list[float | None]) -> RunModels:
    own = {"node_accuracy": accuracies, "node_test_loss": accuracies, "bytes_sent": accuracies}
    last = row(10, 0.5, []).model_copy(update=own)
    return RunModels("run", round, len(accuracies), last, lambda node: {"x": torch.tensor([float(node)])})


def test_the_best_node_of_an_earlier_evaluation_is_told() -> None:
    """A checkpoint between two evaluations takes the best node of the one before it, which may be of round 0."""
    with pytest.warns(Notice, match="round 15 was not evaluated; using the node that was best after round 10"):
        model, about = select_model(source(15, [0.2, 0.4]), "best")
    assert (model["x"].item(), about["node"]) == (1.0, "1")


@pytest.mark.filterwarnings("error")
def test_the_best_node_of_the_same_round_needs_no_word() -> None:
    assert select_model(source(10, [0.2, 0.4]), "best")[1]["node"] == "1"


def test_an_average_says_how_many_nodes_it_is_of() -> None:
    """Dead nodes do not count."""
    model, about = select_model(source(10, [0.2, None, 0.4]), "average")
    assert (model["x"].item(), about["nodes"]) == (1.0, "2")
