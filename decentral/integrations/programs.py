"""`decentral.neighbors` and `decentral.run_program`: gossip for computations without a model.

This module checks the arguments of the two functions. `runtime/programs` has the operations and runs the programs.
"""

import torch

from decentral.config.document import format_key_path
from decentral.config.loading import validate_sections
from decentral.errors import ConfigError
from decentral.integrations.loop.arguments.settings import SectionSpec, resolve_topology
from decentral.integrations.loop.job import count_ranks, ensure_init, get_session
from decentral.integrations.loop.neighbors import Neighbors
from decentral.integrations.mistakes import entry_point
from decentral.runtime.programs import running
from decentral.runtime.programs.network import Network
from decentral.topology.node_labels import GraphOrTurns, count_nodes, list_turns


def neighbors(
    topology: SectionSpec | GraphOrTurns = "ring",
    *,
    compression: SectionSpec = "none",
    seed: int = 0,
    device: torch.device | str = "cpu",
) -> Neighbors:
    """Connect this rank to its neighbors on a graph, to average or exchange arbitrary tensors.

    All ranks must call it, after `init`.

    Args:
        topology: the graph, in any form that `wrap` accepts. It may be directed or time-varying.
        compression: how `mix`, `exchange` and `track` compress their messages: the name of a compressor, or a mapping
            with `name` and its options. Compressors other than `"bf16"` and `"fp16"` send differences, with error
            feedback.
        seed: the seed of `generator` and of the compressors.
        device: the device of the tensors. On a GPU, the links use NCCL.

    Returns:
        A `Neighbors` object.

    Raises:
        ConfigError: if `init` was not called, or if the arguments are invalid or differ between ranks.
        LostNeighborError: if a rank does not respond in time.

    Example:
        >>> decentral.init()
        >>> ring = decentral.neighbors("ring")
        >>> ring.mix({"loss": torch.tensor(2.0)})
        {'loss': tensor(2.)}
    """
    session = get_session()
    network = _plan_network(topology, session.world.size, compression, seed)
    return session.link_neighbors(network, torch.device(device))


@entry_point()
def run_program(
    program: running.Program,
    topology: SectionSpec | GraphOrTurns = "ring",
    *,
    nodes: int | None = None,
    compression: SectionSpec = "none",
    seed: int = 0,
    device: torch.device | str = "cpu",
) -> running.ProgramResult:
    """Run `async def program(peer)` on every node, and return all nodes' results and records.

    In a job with several ranks, each rank is a node, and all ranks must make this call together. Otherwise the nodes
    are simulated in this process, with bitwise identical results. Each node has its own state of torch's global CPU
    generator, seeded by `seed`.

    Args:
        program: an async function that takes a `ProgramPeer`. It may return tensors, numbers, strings and None, or
            lists, tuples and dicts of them.
        topology, compression, seed, device: see `neighbors`.
        nodes: the number of nodes. Default: the number of ranks, or the size of the graph.

    Returns:
        A `ProgramResult`.

    Raises:
        ConfigError: if the arguments are invalid, or the nodes make different calls.
        LostNeighborError: if a rank fails.

    Example:
        >>> async def find_mean(peer):
        ...     return await peer.agree(torch.tensor(float(peer.node)))
        >>> decentral.run_program(find_mean, "ring", nodes=4).results[0]
        tensor(1.5000)
    """
    ranks = count_ranks()
    if not nodes:
        nodes = ranks if ranks > 1 else count_nodes(list_turns(topology)) or None
    if not isinstance(nodes, int) or nodes < 1 or ranks not in (1, nodes):
        required = "the number of nodes to simulate" if ranks == 1 else f"{ranks}, one per rank, or no launcher"
        raise ConfigError(f"found nodes={nodes!r}; required: {required}")
    network = _plan_network(topology, nodes, compression, seed)
    with torch.random.fork_rng(devices=[]), torch.enable_grad():
        if ranks == 1:
            return running.simulate_program(program, network)
        ensure_init()
        with get_session().link_neighbors(network, torch.device(device)) as links:
            result = links.run(running.call_program(program, links.peer), links.generator(running.GLOBAL))
            report = running.write_report(result, links.peer, links.bytes_sent)
            return links.run(running.gather_result(links.peer, report, torch.device(device)))


def _plan_network(topology: SectionSpec | GraphOrTurns, nodes: int, compression: SectionSpec, seed: int) -> Network:
    """Validate the topology and the compression of a program; raise ConfigError if either is invalid."""
    graph = resolve_topology(topology, nodes, None, seed=seed)
    if graph.plan is not None:
        raise ConfigError("found a plan of streams, which has no mixing weights; give a graph, such as ring")
    # A compressor is validated as an option of CHOCO. Errors drop the leading key `algorithm`, which no user gave.
    try:
        section = validate_sections(algorithm={"name": "choco", "compression": compression}).algorithm.compression
    except ConfigError as error:
        raise ConfigError(f"{format_key_path((error.at or ())[1:])}: {error}") from error
    return Network(graph, section, seed)
