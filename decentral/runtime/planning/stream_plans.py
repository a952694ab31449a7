"""The ranks of a job agree on the plan of `topology: auto`: one that some rank has kept, or a new one from probes."""

import json
import logging

from decentral.errors import ConfigError
from decentral.runtime.events import log_event
from decentral.runtime.launch.rendezvous.link_probes import probe_links
from decentral.runtime.launch.world import World
from decentral.topology.auto.plan import Plan
from decentral.topology.auto.planner import Links
from decentral.topology.auto.request import Request, convert_table


def agree_on_plan(world: World, key: str, request: Request, kept: Plan | None = None) -> Plan:
    """Return the same plan on all ranks, which call this together; one that comes to a running job only reads it.

    Args:
        key: differs between the plans of a job.
        kept: that of a run which this rank resumes.

    Raises:
        ConfigError: the links do not connect all nodes, or a file is invalid.
        LostNeighborError: a rank did not answer in time.
    """
    text = ""
    if not world.returns:
        kept = kept or request.read_kept()
        text = world.broadcast_first_text(f"{key}/kept", kept.to_yaml() if kept else "") or _plan(world, key, request)
    if (text := world.broadcast_text(key, text)).startswith('"'):  # a JSON string is rank 0's error
        error = ConfigError(json.loads(text))
        error.echo = world.rank != 0
        raise error
    request.keep(plan := Plan.parse(text))
    if world.rank == 0:
        log_plan(plan)
    return plan


def _plan(world: World, key: str, request: Request) -> str:
    """Return the text of a new plan on rank 0."""
    links: Links | None = Links.of_equal_rates(world.size, "the equal links of one machine")
    if world.pacer is not None:
        links = convert_table(world.pacer.table, "emulated links")
    elif request.links is None and not world.one_machine:
        links = probe_links(world, key, request.graph)
    if world.rank != 0 or links is None:
        return ""
    try:
        return request.plan(lambda: links).to_yaml()
    except ConfigError as error:
        return json.dumps(str(error))


def log_plan(plan: Plan) -> None:
    """Log its lines."""
    log_event(logging.INFO, "plan", "\n".join(plan.describe()), streams=len(plan.groups))
