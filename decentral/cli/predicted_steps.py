"""`decentral explain FILE --link BANDWIDTH`: predict the step time of each method by the cost model."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from decentral.config.units import COUNTS, RATES, TIMES, parse_option
from decentral.errors import ConfigError
from decentral.experiment.report.console import print_table, stdout

if TYPE_CHECKING:
    from decentral.config import Experiment
    from decentral.experiment.prediction.step_time import Machine, Prediction, Setting
    from decentral.experiment.preparation.prepared_run import PreparedRun

NO_LINK = "none"


@dataclass(frozen=True)
class PredictionRequest:
    """Conditions of a requested prediction.

    Args:
        rate_bit_s: rate of each host's link; None if all nodes are on this host.
        latency_s: one-way latency.
        compute_s: time of a step without communication; None: measured here.
        parameters: size of the model for which to predict streams; None: the experiment's.
    """

    rate_bit_s: float | None
    latency_s: float
    compute_s: float | None
    parameters: int | None = None


def parse_request(
    link: str | None, latency: str | None, compute: str | None, parameters: str | None = None
) -> PredictionRequest | None:
    """Parse the options of a prediction; return None without `--link`.

    Raises:
        ConfigError: an option is malformed, or the options contradict each other.
    """
    if parameters is not None and None in (link, compute):
        raise ConfigError("found --parameters without --link BANDWIDTH and --compute TIME; give both, for that model")
    if link is None:
        given = [name for name, value in (("--latency", latency), ("--compute", compute)) if value is not None]
        if given:
            raise ConfigError(f"{' '.join(given)} given without --link BANDWIDTH; add --link to predict step times")
        return None
    if link == NO_LINK and latency is not None:
        raise ConfigError(
            "--latency with --link none, where all nodes are on one host; give a bandwidth, such as 1gbit"
        )
    return PredictionRequest(
        None if link == NO_LINK else parse_option("--link", link, RATES),
        0.0 if latency is None else parse_option("--latency", latency, TIMES),
        None if compute is None else parse_option("--compute", compute, TIMES, least=1e-9),
        None if parameters is None else round(parse_option("--parameters", parameters, COUNTS, 1, 1e13)),
    )


def predict_steps(
    request: PredictionRequest, experiment: "Experiment", prepared: "Sequence[PreparedRun]"
) -> dict[str, Any]:
    """Predict the step time of each method, after a short measurement of this machine; return a document."""
    import torch

    from decentral.experiment.prediction.machine_probe import measure_step_seconds, probe_machine
    from decentral.experiment.prediction.plan import predict_step
    from decentral.experiment.prediction.step_time import Link, Setting
    from decentral.runtime.launch.process_settings import count_cores

    local_ranks = experiment.nodes if request.rate_bit_s is None else 1  # ranks on this machine
    model_bytes = prepared[0].meta_vector().nbytes
    torch.set_num_threads(experiment.threads)
    machine = probe_machine(local_ranks, experiment.threads, model_bytes, alone=True)
    slowdown = max(local_ranks * experiment.threads / count_cores(), 1.0)
    compute_s = measure_step_seconds(prepared[0]) * slowdown if request.compute_s is None else request.compute_s
    link = None if request.rate_bit_s is None else Link(request.rate_bit_s, request.latency_s)
    shares_memory = experiment.transport.name in ("auto", "shared-memory")
    setting = Setting(experiment.nodes, model_bytes, compute_s, machine, link, shares_memory)
    costs = {method.label: predict_step(method, setting) for method in prepared}
    ddp = next((costs[method.label] for method in prepared if method.algorithm.needs_real_processes), None)
    return {
        "nodes": experiment.nodes,
        "link": None if link is None else asdict(link),
        "machine": asdict(machine),
        "assumed": _describe_assumptions(request, setting, slowdown, experiment.threads),
        "methods": [_row(method, costs[method.label], ddp) for method in prepared],
    }


def _describe_assumptions(request: PredictionRequest, setting: "Setting", slowdown: float, threads: int) -> list[str]:
    where = (
        f"all {setting.nodes} ranks on this host, neighbors in shared memory"
        if setting.link is None and setting.shares_memory
        else f"all {setting.nodes} ranks on this host, over loopback"
        if setting.link is None
        else "one rank per host, each like this machine"
    )
    if request.compute_s is not None:
        computed = f"a step computes for {_ms(setting.compute_s)}, as given by --compute"
    else:
        computed = (
            f"a step computes for {_ms(setting.compute_s)}: measured here with {threads} thread{'s' * (threads > 1)}"
        )
        computed += f", times {slowdown:g} since the ranks share its cores" if slowdown > 1 else ", one rank alone"
    return [where, computed, _describe_machine(setting.machine)]


def _describe_machine(machine: "Machine") -> str:
    spare = "a core to spare" if machine.spare_core else "no core to spare"
    return (
        f"a rank reads and writes {machine.memory_bytes_s / 1e9:.1f} GB/s of memory and copies "
        f"{machine.loopback_bytes_s / 1e9:.1f} GB/s through a socket, with {spare}: measured here"
    )


def _row(method: "PreparedRun", cost: "Prediction", ddp: "Prediction | None") -> dict[str, Any]:
    from decentral.experiment.prediction.plan import bytes_per_round

    return {
        "name": method.label,
        "bytes_per_round_busiest_node": bytes_per_round(method, method.busiest_node),
        **asdict(cost),
        "communication_s": cost.communication_s,
        "step_s": cost.step_s,
        "efficiency": cost.efficiency,
        "over_ddp": None if ddp is None else cost.step_s / ddp.step_s,
    }


def print_prediction(document: dict[str, Any]) -> None:
    """Print the predictions as a table, under a line with the link and the number of nodes."""
    from decentral.experiment.report.quantities import format_value, in_bytes

    out = stdout()
    link = document["link"]
    where = " on one host"
    if link is not None:
        where = f", {link['rate_bit_s'] / 1e6:g} Mbit/s each way, {_ms(link['latency_s'])} one way"
    out.print(f"\npredicted step of {document['nodes']} nodes{where}:")
    steps = ("compute", "communication", "overlapped", "step")
    rows = [
        (
            row["name"],
            format_value(in_bytes, row["bytes_per_round_busiest_node"]),
            *(_ms(row[key]) for key in ("compute_s", "communication_s", "hidden_s", "step_s")),
            f"{row['efficiency']:.2f}",
            "-" if row["over_ddp"] is None else f"{row['over_ddp']:.2f}x",
        )
        for row in document["methods"]
    ]
    print_table(("method", "sent per round", *steps, "efficiency", "time / DDP"), rows)
    for sentence in document["assumed"]:
        out.print(f"  {sentence}")


def _ms(seconds: float) -> str:
    # Differences of sums leave remainders such as 3e-18 s, also below 0: round to nanoseconds, without a negative zero.
    return f"{round(1e3 * seconds, 6) + 0.0:.4g} ms"
