"""The ranks of a job agree on the plan of `topology: auto`: a plan that a rank has kept, or a new one from probes."""

import json
import logging

from decentral.errors import ConfigError
from decentral.runtime.events import log_event
from decentral.runtime.launch.launchers.detection import detect_launcher
from decentral.runtime.launch.rendezvous.link_probes import probe_links
from decentral.runtime.launch.world import World
from decentral.topology.auto.plan import Plan
from decentral.topology.auto.planner import Links
from decentral.topology.auto.request import Request, convert_table


def agree_on_plan(world: World, key: str, request: Request, kept: Plan | None = None) -> Plan:
    """Return the same plan on all ranks, which call this together; a rank that joins later only reads it.

    The first rank of each node probes the links alone, and so finds the rates that the node's ranks have together.

    Args:
        key: differs between the plans of a job.
        kept: the plan of a run which this rank resumes.

    Raises:
        ConfigError: the links do not connect all nodes, or a file is invalid.
        LostNeighborError: a rank did not answer in time.
    """
    node_text = _agree_on_text(world, key, request, kept) if world.ranks.is_first else ""
    text = world.ranks.broadcast_bytes("the planning of streams", node_text.encode()).decode()
    if text.startswith('"'):  # a JSON string is rank 0's error
        error = ConfigError(json.loads(text))
        error.echo = not world.speaks_for_job
        raise error
    plan = Plan.parse(text)
    request.keep(plan)
    if world.speaks_for_job:
        log_plan(plan)
        _advise_ranks_per_node(world)
    return plan


def _agree_on_text(world: World, key: str, request: Request, kept: Plan | None) -> str:
    text = ""
    if not world.returns:
        kept = kept or request.read_kept()
        text = world.broadcast_first_text(f"{key}/kept", kept.to_yaml() if kept else "") or _plan(world, key, request)
    return world.broadcast_text(key, text)


def _advise_ranks_per_node(world: World) -> None:
    """Suggest `ranks_per_node` if each GPU of this host is a node of its own."""
    launched = detect_launcher()
    count = (launched and launched.local_size) or 1
    if count > 1 and world.ranks.size == 1 and world.compute_device.type != "cpu":
        line = (
            f'each of this host\'s {count} GPUs is a node, and streams the whole model; with ranks_per_node="host" '
            "they form one node, average their gradients, and stream one shard each"
        )
        log_event(logging.WARNING, "ranks_per_node", line)


def _plan(world: World, key: str, request: Request) -> str:
    """Return a new plan as YAML, or its error as a JSON string, on rank 0; other ranks only help to probe."""
    links: Links | None = Links.of_equal_rates(world.size, "the equal links of one machine")
    if world.pacer is not None:
        links = convert_table(world.pacer.table, "emulated links")
    elif request.links is None and not world.one_machine:
        links = probe_links(world, key, request.graph)
    if not world.is_first or links is None:
        return ""
    try:
        return request.plan(lambda: links).to_yaml()
    except ConfigError as error:
        return json.dumps(str(error))


def log_plan(plan: Plan) -> None:
    """Log the description of a plan."""
    log_event(logging.INFO, "plan", "\n".join(plan.describe()), streams=len(plan.groups))
