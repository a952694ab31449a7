"""The line that says what carried the messages."""

from decentral.experiment.report.transport_note import summarize_transports


def test_exceptions_are_named_with_their_methods() -> None:
    shared = dict.fromkeys(["dsgd ring", "allreduce", "ddp"], "shared memory")
    assert summarize_transports(shared) == "Messages: shared memory."
    assert (
        summarize_transports({"ddp low-rank": "gloo", "ddp nccl": "NCCL", "old": None} | shared)
        == "Messages: shared memory; ddp low-rank: gloo; ddp nccl: NCCL."
    )


def test_nothing_is_said_of_simulated_and_older_runs() -> None:
    assert summarize_transports({"dsgd ring": None, "allreduce": ""}) == ""
