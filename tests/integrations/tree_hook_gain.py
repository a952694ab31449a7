"""Cases of `tree_hook`: what it measures and reports, and `bits="auto"`. The tests prescribe the probes' results."""

import gc
import logging
import pickle
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

import decentral
from decentral.algorithms.centralized.tree_allreduce import count_bytes_sent
from decentral.compression.trees.bit_choice import CANDIDATES, TreeLinks, choose_bits, count_message_bytes
from decentral.compression.trees.matrix import Matrix
from decentral.errors import ConfigError
from decentral.interface.peer import Block
from decentral.runtime.trees import meter
from decentral.runtime.trees.lanes import ThreadLanes
from decentral.runtime.trees.meter import FIRST_REVIEW
from decentral.runtime.trees.tree_probe import TreeProbe
from decentral.topology.trees.routes import Routes
from tests.integrations.tree_hook_ranks import (
    LARGEST_ERRORS,
    RANKS,
    Prescribed,
    add_hook,
    assert_mean,
    assert_same_on_ranks,
    build_average,
    draw,
    flatten,
    list_errors,
    select_rows,
)

SHAPES = ((300, 200), (30,))
PERIOD = meter.TIMED_STEPS + 2
FREE = TreeLinks(0.0, 0.0, 3)
SLOW = TreeLinks(0.0, 1.0, 3)
FEWEST = choose_bits({bits: count_message_bytes([*map(Matrix.of_shape, SHAPES)], bits) for bits in CANDIDATES})
"""The best bits if only bytes count."""


class Run:
    """Steps of one state, on the links that each call prescribes. Reviews follow each other as fast as they can."""

    def __init__(self, state: decentral.TreeState) -> None:
        self.state = state
        self._average = build_average(draw(SHAPES), state)

    def take(self, steps: int, links: TreeLinks) -> list[float]:
        """Return the bits of each step, whose results are the same on all ranks."""
        bits = []
        with (
            patch.object(TreeProbe, "measure", return_value=links),
            patch.multiple(meter, REVIEW_S=0.0, REVIEW_SHARE=inf),
        ):
            for _ in range(steps):
                self.result = self._average(draw(SHAPES, self.state.state_dict()["step"]))
                assert_same_on_ranks(self.result)
                bits.append(decentral.stats(self.state)["bits"])
        return bits


@contextmanager
def record_events() -> Iterator[list[logging.LogRecord]]:
    records: list[logging.LogRecord] = []
    handler = logging.Handler()
    logger = logging.getLogger("decentral")
    with patch.object(handler, "emit", records.append):
        logging.disable(logging.NOTSET)
        logger.addHandler(handler)
        logger.setLevel(logging.INFO)
        try:
            yield records
        finally:
            logger.removeHandler(handler)
            logging.disable(logging.WARNING)


def check_statistics_and_one_line() -> None:
    for topology, ranks_per_node in select_rows([("complete", 1), ("ring", 1), ("complete", 2)]):
        state = decentral.TreeState(topology, ranks_per_node=ranks_per_node)
        average = build_average(draw(SHAPES), state)
        with record_events() as records:
            for step in range(FIRST_REVIEW + 2):
                given = draw(SHAPES, step)
                assert_mean(average(given), given, LARGEST_ERRORS[4])
                assert ("ratio" in decentral.stats(state)) == (step + 1 >= FIRST_REVIEW)
        found = decentral.stats(state)
        assert found.keys() == {"steps", "bytes_sent", "waited_s", "bits", "ratio", "speedup"}
        assert (found["steps"], found["bits"]) == (FIRST_REVIEW + 2, 4)
        assert min(found["waited_s"], found["speedup"]) > 0
        assert_same_on_ranks([torch.tensor(found["ratio"])])
        assert [record.event for record in records] == ["gain"] * (dist.get_rank() == 0)
        assert all(record.ratio == found["ratio"] and " 4 bits at a " in record.getMessage() for record in records)
        if topology == "complete":
            layout = [Block("", (shape[0] // ranks_per_node, *shape[1:]), 0) for shape in SHAPES]
            packing = Routes.of_complete_graph(RANKS // ranks_per_node).packing
            planned = count_bytes_sent(layout, packing, dist.get_rank() // ranks_per_node, 4)
            assert abs(found["bytes_sent"] / found["steps"] / planned - 1) < 0.002


def check_a_review_waits_for_the_steps_that_are_under_way() -> None:
    """Models that share a state take a step each in one backward pass, so the review may find none finished."""
    state = decentral.TreeState()
    given = draw([(5,)])
    models = [add_hook(Prescribed(given), state, init_sync=False) for _ in range(FIRST_REVIEW)]
    reviews = threading.Event()
    perform, open_probe = ThreadLanes._perform, meter.GainMeter._open_probe
    with (
        patch.object(ThreadLanes, "_perform", lambda *arguments: reviews.wait() and perform(*arguments)),
        patch.object(meter.GainMeter, "_open_probe", lambda own: reviews.set() or open_probe(own)),
        patch.object(TreeProbe, "measure", return_value=FREE),
    ):
        try:
            sum(model(given) for model in models).backward()
        finally:
            reviews.set()
    assert "ratio" in decentral.stats(state)


def check_a_free_network_has_no_speedup() -> None:
    """Steps that became shorter after the review, as they do after a warm-up, counted as a gain over DDP."""
    run = Run(decentral.TreeState())
    run.take(FIRST_REVIEW, FREE)
    with patch.object(meter.GainMeter, "_measure_step_s", return_value=1e-9):
        assert decentral.stats(run.state)["speedup"] == pytest.approx(1)


def check_the_statistics_of_a_model_point_to_its_state() -> None:
    model = add_hook(Prescribed(draw(SHAPES)), decentral.TreeState(), init_sync=False)
    model(draw(SHAPES)).backward()
    with pytest.raises(ConfigError, match="required: the TreeState"):
        decentral.stats(model)


def check_fixed_bits_stay_and_name_better_ones() -> None:
    with record_events() as records:
        assert Run(decentral.TreeState(bits=8)).take(FIRST_REVIEW + 1, SLOW) == [8] * (FIRST_REVIEW + 1)
    assert [f"; bits={FEWEST} should be" in record.getMessage() for record in records] == [True] * (not dist.get_rank())


def check_auto_chooses_and_revises_only_after_a_lasting_change() -> None:
    run = Run(decentral.TreeState(bits="auto"))
    with record_events() as records:
        assert run.take(FIRST_REVIEW, FREE) == [4] * (FIRST_REVIEW - 1) + [16]
        too_short = (meter.CONFIRMATIONS - 1) * PERIOD
        assert {*run.take(too_short, SLOW), *run.take(PERIOD, FREE), *run.take(too_short, SLOW)} == {16}
        assert run.take(PERIOD, SLOW) == [16] * (PERIOD - 1) + [FEWEST]
        run.take(PERIOD, SLOW)
    assert [record.bits for record in records] == [16, FEWEST] * (dist.get_rank() == 0)
    assert list_errors(run.state)


def check_a_resumed_run_keeps_its_choice() -> None:
    first = Run(decentral.TreeState(bits="auto"))
    first.take(FIRST_REVIEW + 1, SLOW)
    saved = first.state.state_dict()
    assert saved["bits"] == FEWEST < 1
    copy = pickle.loads(pickle.dumps(first.state))
    dcp.save({"hook": first.state}, checkpoint_id="chosen")
    first.take(FIRST_REVIEW, SLOW)

    restored = decentral.TreeState(bits="auto")
    dcp.load({"hook": restored}, checkpoint_id="chosen")
    for state in select_rows([restored, copy]):
        resumed = Run(state)
        assert {*resumed.take(FIRST_REVIEW, FREE)} == {FEWEST}
        assert torch.equal(flatten(resumed.result), flatten(first.result))

    partly = Run(decentral.TreeState(bits="auto"))
    if dist.get_rank() == 2:
        partly.state.load_state_dict(saved)
    assert partly.take(1, FREE) == [FEWEST]

    fixed = Run(decentral.TreeState(bits=4))
    fixed.state.load_state_dict(saved)
    assert fixed.take(1, FREE) == [4]
    assert "bits" not in fixed.state.state_dict()


def check_auto_loads_a_checkpoint_of_fixed_bits() -> None:
    for bits in select_rows([4, 2]):
        fixed = Run(decentral.TreeState(bits=bits))
        fixed.take(1, FREE)
        dcp.save({"hook": fixed.state}, checkpoint_id=f"fixed-{bits}")
        run = Run(decentral.TreeState(bits="auto"))
        dcp.load({"hook": run.state}, checkpoint_id=f"fixed-{bits}")
        assert run.take(FIRST_REVIEW, FREE)[-2:] == [4, 16]
        assert run.state.state_dict()["step"] == FIRST_REVIEW + 1
        assert not list_errors(run.state)


def check_a_state_that_was_never_called_says_so() -> None:
    with record_events() as records:
        decentral.TreeState()
        assert [record.event for record in records] == ["unused_hook"] * (dist.get_rank() == 0)
        records.clear()
        state = decentral.TreeState()
        for _ in range(2):
            assert decentral.stats(state) == {"steps": 0, "bytes_sent": 0, "waited_s": 0.0}
        del state
        assert ["register_comm_hook" in record.getMessage() for record in records] == [True]
        records.clear()
        Run(decentral.TreeState()).take(1, FREE)
        pickle.loads(pickle.dumps(decentral.TreeState()))
        gc.collect()
        assert not records
