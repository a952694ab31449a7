"""Each invariant of a run with faults can be violated."""

import subprocess

from decentral.experiment.chaos.invariants import find_left_processes, find_one_sided_exchanges, find_wrong_results
from decentral.experiment.results.comparison import TokenLocation
from decentral.runtime.survival.protocol.edges import LinkRecord
from tests.experiment.results.metric_rows import row


def test_an_exchange_at_one_end_counts_only_if_both_ends_keep_their_models() -> None:
    one, other = LinkRecord(0, 0, 1, 4, 8, True), LinkRecord(1, 4, 0, 0, 7, True)
    assert [*find_one_sided_exchanges([one, other])] == ["node 0 used 8 exchanges with node 1, which used 7"]
    for harmless in ({"exchanges": 8}, {"keeps_state": False}, {"incarnation": 5}):
        assert not [*find_one_sided_exchanges([one, other._replace(**harmless)])]


def test_a_doubled_token_and_a_node_without_a_result_are_found() -> None:
    tokens = [TokenLocation(number=number, visit=1, generation=0, holder=0, digest="") for number in (0, 1, 1)]
    last = row(9, 0.5, [0.3, 0.4]).model_copy(update={"tokens": tokens, "node_test_loss": [1.0, None]})
    assert [*find_wrong_results([last], [0, 1], 2)] == [
        "nodes 1 finished training without a finite result",
        "the run ended with the tokens [0, 1, 1]; required: each of the 2 tokens exactly once",
    ]
    assert not [*find_wrong_results([last.model_copy(update={"tokens": tokens[:2]})], [0], 2)]


def test_a_process_that_is_left_is_found() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as process:
        assert len([*find_left_processes([process.pid])]) == 1
    assert not [*find_left_processes([process.pid])]
