"""Puts the simulation's clock, threads and links in the place of the real ones, in the modules that ranks run."""

import gc
import logging
import queue
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from types import ModuleType, SimpleNamespace
from typing import Any

from decentral.integrations.loop.survival import policy  # noqa: F401  a session would import it too late
from decentral.runtime.handover import Handover
from decentral.runtime.launch.process_settings import return_freed_memory
from decentral.runtime.survival import building, node  # noqa: F401  the same holds for `node`
from decentral.runtime.transport import state_offer
from decentral.runtime.transport.links import CLOSED, BrokenLinkError
from decentral.runtime.transport.messaging import channel, exchanges, messages, pushes, responses
from decentral.runtime.vital_threads import make_vital
from tests.fault_schedules.simulation import effects, threads
from tests.fault_schedules.simulation.rank import Builder, Rank

_PACKAGES = "decentral.runtime.", "decentral.integrations."


@contextmanager
def _offer_state(rank: Rank, state: Handover) -> Iterator[str]:
    offers = rank.network.offers
    offer = str(len(offers))
    offers[offer] = rank, state.to_bytes()
    yield offer


def _fetch_state(rank: Rank, offer: bytes, *_: object) -> Handover:
    source, state = rank.network.offers[offer.decode()]
    rank.sleep(rank.network.draw_delay_s())
    if not source.is_alive or source.host not in rank.network.list_reachable(rank.host):
        raise BrokenLinkError(CLOSED)
    return Handover.from_bytes(state)


_STAND_INS: dict[Any, Any] = {
    time.monotonic: threads.read_clock,
    time.perf_counter: threads.read_clock,
    time.monotonic_ns: lambda: round(1e9 * threads.read_clock()),
    time.sleep: threads.sleep,
    threading.Thread: threads.Thread,
    threading.Event: threads.Event,
    threading.Lock: threads.Lock,
    queue.SimpleQueue: threads.SimpleQueue,
    channel.Channel: effects.Channel,
    exchanges.Exchanges: effects.Exchanges,
    messages.NodeMessages: effects.NodeMessages,
    pushes.Pushes: effects.Pushes,
    responses.Responses: lambda channel, *_: channel.process.responses,
    state_offer.offer_state: _offer_state,
    state_offer.fetch_state: _fetch_state,
    building.SurvivalBuilder: Builder,
    weakref.finalize: lambda *_: SimpleNamespace(),  # its registry would keep the whole network alive
    make_vital: lambda work: work,  # the schedule reports the error
    return_freed_memory: lambda: None,  # takes longer than the rest of `wrap`
}
"""What takes the place of each class and function, under whatever name a module of `_PACKAGES` has imported it."""


@cache
def _find_uses(_module_count: int) -> list[tuple[ModuleType, str, Any]]:
    """Return each module that has something with a stand-in, with its name there, and the original."""
    originals = {*map(id, _STAND_INS)}
    modules = [module for name, module in [*sys.modules.items()] if name.startswith(_PACKAGES)]
    return [(each, name, value) for each in modules for name, value in vars(each).items() if id(value) in originals]


@contextmanager
def use_stand_ins() -> Iterator[None]:
    """Let ranks run in virtual time, without a line for the user. Build and run each `Rank` within this context."""
    disabled_level = logging.root.manager.disable
    logging.disable()
    uses = _find_uses(len(sys.modules))
    for module, name, original in uses:
        setattr(module, name, _STAND_INS[original])
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        logging.disable(disabled_level)
        for module, name, original in uses:
            setattr(module, name, original)


@contextmanager
def collect_afterwards() -> Iterator[None]:
    """Collect garbage only after a schedule, and only among new objects; use it to decorate the function that runs one.

    No finalizer then runs in a simulated thread, and no step checks the optimizers of earlier schedules.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.collect(0)
        if was_enabled:
            gc.enable()
