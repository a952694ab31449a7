"""Makes the plans for an experiment's methods with `topology: auto`.

A stream is a group of nodes that average their models in the background. A plan lists these groups, and is chosen from
the rates and latencies of the links. Before a run is prepared, `keep_plan` restores the plan of a run that resumes, and
`add_plans` makes the missing plans. The preparation then gets each plan from `find_plan`, to build the graph.
Finished plans are kept in `Experiment._plans`, under the JSON text of their `topology` section. A method
that sums along trees gets its edges and their bandwidths from `find_routes` instead.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from decentral import config
from decentral.config import Experiment
from decentral.config.resolved_methods import ResolvedMethod
from decentral.errors import locate_at
from decentral.experiment.preparation.simulator_setup import build_virtual_time, read_graph_network
from decentral.runtime.launch.world import World
from decentral.runtime.planning.stream_plans import agree_on_plan, log_plan
from decentral.runtime.simulator.graph_links import fit_routes
from decentral.topology import gallery
from decentral.topology.auto.plan import PLAN_FILE, Plan
from decentral.topology.auto.planner import Links
from decentral.topology.auto.request import AUTO, convert_table
from decentral.topology.network_graph import read_links
from decentral.topology.trees.reading import read_routes
from decentral.topology.trees.routes import Routes


def add_plans(experiment: Experiment, methods: Sequence[ResolvedMethod], world: World | None = None) -> Experiment:
    """Return the experiment with a plan for each `topology: auto` among `methods`.

    The ranks of a real job may probe their links for this. If a section names a file that does not exist yet, the plan
    is also written to that file.

    Args:
        world: the ranks of the job, which all call this together; None for a simulated run.

    Raises:
        ConfigError: an option or a file is invalid, or the links do not connect all nodes.
    """
    sections = [method.topology for method in methods if not method.algorithm.centralized]
    distinct_sections = {section.model_dump_json(): section for section in sections if section.name == AUTO}
    for number, (key, section) in enumerate(distinct_sections.items()):
        request = gallery.read_request(section, experiment.nodes, experiment.folder)
        if world is None:
            plan = find_plan(experiment, section, is_simulated=True)
            request.keep(plan)  # This writes the section's file; `keep_plan` below is unrelated, and only reads.
            log_plan(plan)
        else:
            plan = agree_on_plan(world, f"plan/{number}", request, experiment._plans.get(key))
        experiment = _with_plan(experiment, section, plan)
    return experiment


def keep_plan(experiment: Experiment, run: Path | None) -> Experiment:
    """Return the experiment with the plan that is saved in the folder `run`, for a run that resumes from there.

    The experiment is returned unchanged if there is no such plan, or if the plan is for another number of nodes.
    """
    if run is None or experiment.topology.name != AUTO or not (run / PLAN_FILE).exists():
        return experiment
    plan = Plan.read(run / PLAN_FILE)
    return _with_plan(experiment, experiment.topology, plan) if plan.nodes == experiment.nodes else experiment


def _with_plan(experiment: Experiment, section: config.Topology, plan: Plan) -> Experiment:
    copy = experiment.model_copy()
    copy._plans = experiment._plans | {section.model_dump_json(): plan}
    return copy


def find_plan(experiment: Experiment, section: config.Topology, is_simulated: bool = False) -> Plan:
    """Return the plan for a `topology: auto` section, without probing any link.

    The plan that the experiment already has comes first, then a plan in the section's file. Otherwise a new plan is
    made from the links that the section gives, or else from those of `_assume_links`. A new plan is not stored.

    Args:
        is_simulated: whether to ignore `transport.emulate`, which applies only to real runs.
    """
    plan: Plan | None = experiment._plans.get(section.model_dump_json())
    if plan is not None:
        return plan
    request = gallery.read_request(section, experiment.nodes, experiment.folder)
    with locate_at(section.path):
        return request.read_kept() or request.plan(partial(_assume_links, experiment, is_simulated))


def _assume_links(experiment: Experiment, is_simulated: bool) -> Links:
    """Return the links to plan with: the emulated links of a real run, else the clock's, else equally fast links."""
    count = experiment.nodes
    emulated = experiment.transport.emulate
    if emulated is not None and not is_simulated:
        return convert_table(read_links(emulated, count, experiment.folder), "emulated links")
    if experiment.clock is None:
        return Links.of_equal_rates(count)
    time = build_virtual_time(experiment.clock, count, folder=experiment.folder)
    return convert_table(time.tabulate_links(), "the clock's links")


def find_routes(experiment: Experiment, section: config.Topology, seed: int) -> Routes:
    """Return the routes of a method that sums along trees, without probing any link.

    The topology's own bandwidths come first, and then the clock's, so that real ranks have the simulator's trees. Real
    ranks replace the clock's by those that they emulate or probe.
    """
    count = experiment.nodes
    routes = read_routes(gallery.apply_run_seed(section, seed), count, experiment.folder)
    if experiment.clock is None or read_graph_network(experiment.clock, count, experiment.folder):
        return routes
    table = build_virtual_time(experiment.clock, count, folder=experiment.folder).tabulate_links()
    with locate_at(section.path):
        return routes.assume_links(table.rates, table.latencies)


def choose_trees(experiment: Experiment, routes: Routes, nbytes: float) -> Routes:
    """Return the routes with the best trees for a message of `nbytes`, if the clock's network is a graph."""
    network = experiment.clock and read_graph_network(experiment.clock, experiment.nodes, experiment.folder)
    return fit_routes(network, routes, nbytes) if network else routes
