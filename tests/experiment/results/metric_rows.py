"""Made-up rows of metrics."""

from decentral.experiment.results.comparison import Evaluation


def row(round: int, accuracy: float, nodes: list[float], sent: int = 100) -> Evaluation:
    return Evaluation(
        round=round,
        seconds=round / 10,
        loss=1.0,
        test_loss=1.0,
        accuracy=accuracy,
        node_accuracy=nodes,
        node_test_loss=[1.0, 2.0],
        consensus_distance=0.0,
        distance_to_optimum=None,
        bytes_sent=[round * sent, 3 * round * sent],
    )
