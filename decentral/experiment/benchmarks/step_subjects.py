"""Build the subjects that `bench step` times: step functions of the experiment's methods, baselines and wrapped loops.

A bare step computes without communicating, and is the reference for the other subjects: `UNWRAPPED` for wrapped loops,
and `BARE` for all the rest.
"""

import warnings
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from importlib.util import find_spec
from itertools import count
from typing import cast

from decentral.algorithms.gossip.dsgd import DSGD
from decentral.errors import ConfigError, Notice
from decentral.experiment.benchmarks.baselines import BASELINES, PLAIN_DDP, Step, build_ddp_method, do_nothing
from decentral.experiment.benchmarks.own_loop import UNWRAPPED, build_own_loop, select_wrapped
from decentral.experiment.loops.ddp import ddp_group
from decentral.experiment.loops.hosted_rank import HostedRank
from decentral.experiment.prediction.plan import bytes_per_round
from decentral.experiment.preparation.local_settings.batch_sizes import report_first_size
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.run import build_driver
from decentral.integrations.loop.session import Session
from decentral.runtime.ddp.ddp_communication import describe_torch_backend
from decentral.runtime.drivers.driver import all_reduce_bytes
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.launch.world import World

BARE = "bare computation"
BARE_STEPS = BARE, UNWRAPPED
NEVER = 2**31
"""An interval between gossip rounds that no benchmark reaches."""


@dataclass(frozen=True)
class Subject:
    """A step function to time, and a function that waits for its last communication."""

    step: Step
    finish: Callable[[], None] = do_nothing
    bytes_per_step: float | None = None
    transport: str | None = None  # what carries its messages, if the driver does not know it
    driver: RankDriver | None = None


def select_subjects(prepared: Sequence[PreparedRun], with_baselines: bool, only: Collection[str]) -> list[str]:
    """Return the names of the subjects to time.

    Args:
        with_baselines: whether to include the installed `BASELINES`.
        only: if not empty, just these subjects and their bare steps are timed.

    Raises:
        ConfigError: a name in `only` is not the name of a subject.
    """
    # The ordinary loop and decent-dp's loop have neither sparsity nor regularizers, and would win by doing less.
    is_plain = prepared[0].task.sparsity is None and not prepared[0].task.local_training.regularizers
    has_decent_dp = is_plain and find_spec("decent_dp") is not None
    baselines = [name for name in BASELINES if with_baselines and (has_decent_dp or not name.startswith("decent-dp"))]
    wrapped = select_wrapped(prepared) if is_plain else {}
    names = [BARE, *(method.label for method in prepared), *baselines]
    if wrapped:
        names += [UNWRAPPED, *wrapped]
    check_only(only, names)
    bare_steps = BARE_STEPS if wrapped.keys() & {*only} else (BARE,)
    return [name for name in names if not only or name in only or name in bare_steps]


def check_only(only: Collection[str], names: Sequence[str]) -> None:
    """Raise a `ConfigError` if `--only` asks for a row that is not among `names`."""
    if unknown := [name for name in only if name not in names]:
        raise ConfigError(f"found no row {unknown[0]!r} to time; give `--only` one of {', '.join(map(repr, names))}")


def build_subjects(
    stack: ExitStack, world: World, prepared: Sequence[PreparedRun], run: int, names: Collection[str]
) -> dict[str, Subject]:
    """Build the subjects in `names`; `run` is the experiment's digest, and `stack` closes the subjects' links."""
    subjects = {BARE: _build_method_subject(stack, world, _remove_communication(prepared[0]), 1, run)}
    for epoch, method in enumerate(prepared, start=2):
        if not method.is_ddp and method.label in names:
            subjects[method.label] = _build_method_subject(stack, world, method, epoch, run)
    ddp_methods = [method for method in prepared if method.is_ddp and method.label in names]
    baselines = [name for name in BASELINES if name in names]
    averager = stack.enter_context(ddp_group(world, 1)) if ddp_methods or baselines else None
    if ddp_methods and averager is None and PLAIN_DDP in baselines:
        baselines.remove(PLAIN_DDP)  # the experiment's `ddp` would be the same subject
    for method in ddp_methods:
        communication = stack.enter_context(closing(method.build_communication(world, 2 + prepared.index(method))))
        communication.averager = averager
        step_and_finish, transport = build_ddp_method(method, cast(RankDriver, subjects[BARE].driver), communication)
        subjects[method.label] = Subject(*step_and_finish, bytes_per_round(method, world.rank), transport)
    torch_backend = describe_torch_backend(world.compute_device) if baselines else None
    for name in baselines:
        step, finish = BASELINES[name](prepared[0], world.rank)
        nbytes = all_reduce_bytes(prepared[0].meta_vector(), world.size)
        bytes_per_step = nbytes if name.startswith("ddp") and "fp16" not in name else None
        subjects[name] = Subject(step, finish, bytes_per_step, torch_backend)
    if UNWRAPPED in names:
        subjects |= _build_own_loops(stack, world, prepared, names)
    return subjects


def _build_own_loops(
    stack: ExitStack, world: World, prepared: Sequence[PreparedRun], names: Collection[str]
) -> dict[str, Subject]:
    """Build the ordinary loop and the wrapped loops in `names`; a method that `wrap` refuses is left out."""
    subjects = {UNWRAPPED: Subject(build_own_loop(prepared[0], world.rank), bytes_per_step=0)}
    session = stack.enter_context(closing(Session(world, count(2 + len(prepared)))))
    for name, method in select_wrapped(prepared).items():
        if name not in names:
            continue
        try:
            step = build_own_loop(method, world.rank, session)
        except ConfigError as error:
            if world.rank == 0:
                warnings.warn(f"{method.label} is not timed in a wrapped loop: {error}", Notice, stacklevel=1)
            continue
        subjects[name] = Subject(step, bytes_per_step=bytes_per_round(method, method.busiest_node))
    return subjects


def _remove_communication(prepared: PreparedRun) -> PreparedRun:
    """Replace the method by local steps without communication."""
    return replace(prepared, algorithm=DSGD(local=prepared.optimizer_factory, every=NEVER), topology=None)


def _build_method_subject(stack: ExitStack, world: World, prepared: PreparedRun, epoch: int, run: int) -> Subject:
    """Build the subject that steps this rank's node by the run's method, over links of its own."""
    report_first_size(prepared.task)
    node = world.rank
    objective = replace(prepared.task, batch_policy=None).build_objective(world.rank)
    driver = stack.enter_context(closing(build_driver(world, prepared, run, epoch)))
    hosted = HostedRank(prepared.algorithm, driver, prepared.build_peer(node), objective)
    (timed,) = hosted.build({node: prepared.task.initial_vector()}).values()

    def step(round: int) -> None:
        timed.round = round
        hosted.run_step()

    return Subject(step, driver.synchronize, bytes_per_round(prepared, prepared.busiest_node), driver=driver)
