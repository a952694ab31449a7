"""`decentral topology population NAME`: simulate tokens that get lost, and that fork if too few seem to be left."""

from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentral.cli.console import print_json
from decentral.cli.options import AsJson, GraphName, Kernel
from decentral.cli.topology import load_topology
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.topology.walks.walk_steps import Integers

RECOVERED_SHARE = 0.8  # share of the initial tokens at which their number counts as recovered after a loss


def population(
    name: GraphName,
    nodes: Annotated[
        int | None,
        typer.Option(
            "--nodes", min=1, max=10_000, metavar="N", help="Number of nodes; default: the graph's fixed size, or 100."
        ),
    ] = None,
    kernel: Kernel = "metropolis",
    alpha: Annotated[
        float, typer.Option("--alpha", metavar="A", help="Strength of the repulsion from visited nodes (srrw, hdt).")
    ] = 0.0,
    tokens: Annotated[
        int, typer.Option("--tokens", min=1, max=1000, metavar="Z", help="Number of tokens at the start.")
    ] = 10,
    fork_below: Annotated[
        float | None,
        typer.Option(
            "--fork-below",
            metavar="E",
            help="Fork a token if a node's estimate of half the token count is below E; default: off.",
        ),
    ] = None,
    drop_above: Annotated[
        float | None,
        typer.Option(
            "--drop-above", metavar="E", help="Drop a token if a node's estimate of half the token count is above E."
        ),
    ] = None,
    kill: Annotated[
        list[str] | None,
        typer.Option("--kill", metavar="STEP:COUNT", help="Number of tokens lost at a step; may be repeated."),
    ] = None,
    loss: Annotated[
        float, typer.Option("--loss", min=0, max=1, metavar="P", help="Probability that a hop loses its token.")
    ] = 0.0,
    steps: Annotated[int, typer.Option("--steps", min=1, max=1_000_000, metavar="N", help="Visits per token.")] = 9000,
    runs: Annotated[
        int,
        typer.Option(
            "--runs", min=1, max=1000, metavar="R", help="Number of runs, with consecutive seeds from --seed."
        ),
    ] = 3,
    seed: Annotated[int, typer.Option("--seed", min=0, metavar="S", help="Seed of paths, losses and forks.")] = 0,
    options: Annotated[
        list[str] | None, typer.Option("-s", "--set", metavar="KEY=VALUE", help="Option of the graph.")
    ] = None,
    json: AsJson = False,
) -> None:
    """Simulate token losses, and count how many tokens remain with or without forking."""
    from decentral.topology.walks.markov_chain import build_chain, build_walk_graph
    from decentral.topology.walks.random_walk import Walk
    from decentral.topology.walks.token_population import Population, PopulationControl

    kills = _parse_kills(kill or (), steps)
    if drop_above is not None and fork_below is None:
        raise ConfigError(f"found --drop-above {drop_above:g} alone; give --fork-below too, or all tokens get lost")
    control = None if fork_below is None else PopulationControl(fork_below, drop_above, tokens)
    _, topology = load_topology(name, nodes, options or (), default_nodes=100, mixes=kernel == "weighted")
    chain = build_chain(build_walk_graph(topology, kernel), Walk(kernel, alpha))
    found = [Population(chain, seed + run, tokens, control, loss).run(steps, kills) for run in range(runs)]
    documents = [_to_document(each, kills, tokens) for each in found]
    if json:
        document = {"name": topology.name, "nodes": topology.nodes, "edges": len(topology.edges), "seed": seed}
        print_json(document | {"tokens": tokens, "enough": _count_recovered(tokens), "runs": documents})
    else:
        _print(documents, f"{topology.name}: {topology.nodes} nodes, {len(topology.edges)} edges", tokens)


def _parse_kills(words: list[str] | tuple[()], steps: int) -> dict[int, int]:
    kills: dict[int, int] = {}
    for word in words:
        step, _, count = word.partition(":")
        if not (step.isdecimal() and count.isdecimal() and int(step) < steps):
            raise ConfigError(f"--kill {word}: required: STEP:COUNT, a step below {steps} and a number of lost tokens")
        kills[int(step)] = kills.get(int(step), 0) + int(count)
    return kills


def _count_recovered(tokens: int) -> int:
    return max(1, round(RECOVERED_SHARE * tokens))


def _to_document(population: "Integers", kills: dict[int, int], tokens: int) -> dict[str, Any]:
    from decentral.topology.walks.token_population import count_recovery_steps

    last = len(population) - 1
    after = [
        {
            "step": step,
            "lost": lost,
            "steps_until_enough": count_recovery_steps(population, step, _count_recovered(tokens)),
        }
        for step, lost in sorted(kills.items())
    ]
    marks = sorted({round(last * mark / 60) for mark in range(61)})
    return {
        "least": int(population.min()),
        "most": int(population.max()),
        "final": int(population[-1]),
        "kills": after,
        "population": {"steps": marks, "tokens": population[marks].tolist()},
    }


def _print(documents: list[dict[str, Any]], graph: str, tokens: int) -> None:
    recovery = f"steps until {_count_recovered(tokens)} tokens are alive again after each loss"
    rows = []
    for run, one in enumerate(documents):
        waited = ["never" if k["steps_until_enough"] is None else f"{k['steps_until_enough']:,}" for k in one["kills"]]
        final = str(one["final"] or "extinct")
        rows.append((str(run), str(one["least"]), str(one["most"]), final, ", ".join(waited) or "-"))
    stdout().print(f"  {graph}; {tokens} tokens at the start")
    print_table(("run", "min", "max", "final", recovery), rows, ())
