"""Results of runs for scripts and notebooks, read from run folders: curves, tables, graphs and trained models."""

import warnings
from base64 import b64encode
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout, suppress
from functools import cached_property
from html import escape
from io import StringIO
from os import PathLike
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from decentral.config import Experiment, Metric
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError
from decentral.experiment.api.graph import Graph
from decentral.experiment.checkpoint.store import METRICS_FILE
from decentral.experiment.exporting.matched_export import load_model
from decentral.experiment.preparation.consensus_steps import load_consensus_steps
from decentral.experiment.preparation.prepared_run import PreparedRun, build_main_topology, prepare_main_method
from decentral.experiment.preparation.sites import load_present_sites
from decentral.experiment.report import tables
from decentral.experiment.report.columns import select_columns
from decentral.experiment.report.console import print_captioned
from decentral.experiment.report.estimates import RATIOS, name_ends, read_estimate
from decentral.experiment.report.figures import COLORS, Measurement, Series, check_measured, draw_curves
from decentral.experiment.report.page import write_report
from decentral.experiment.report.progress import format_evaluation
from decentral.experiment.report.scopes import AVERAGED_MODEL, CLOCKS, MEAN_OF_NODES
from decentral.experiment.report.series import align_runs, read_series
from decentral.experiment.report.terminal_table import build_comparison_table
from decentral.experiment.results.comparison import COMPARISON_FILE
from decentral.experiment.results.reading import read_comparison, read_evaluations
from decentral.experiment.results.recorded_encoding import ENCODING_FILE, RecordedEncoding, load_encoding
from decentral.experiment.results.recorded_experiment import has_table_of_0_1, restore_experiment
from decentral.experiment.results.run_folder import read_run_settings
from decentral.experiment.results.summary import describe_metric
from decentral.experiment.tasks.model_groups import deal_models
from decentral.experiment.tasks.models import build_model
from decentral.experiment.tasks.scoring import EVALUATION_BATCH
from decentral.topology.drawing.picture import Picture
from decentral.topology.stochastic_matrices import Floats

NODE_CURVES = ("node_accuracy", "node_test_loss", "node_metric", "bytes_sent", "notice_bytes", "batch_sizes", "samples")
"""Curves with one number for each node."""


class RunResult:
    """The curves, graph and models of one run.

    `decentral.simulate` and `decentral.train` return it; the constructor opens an earlier or interrupted run.

    Attributes:
        folder: the run folder.
        name: the method's label.
        seed: the seed.
        settings: all settings of the run.
        evaluations: the measurements, one entry per evaluation.

    Raises:
        ConfigError: the folder does not hold a single run.
    """

    def __init__(self, folder: str | PathLike[str]) -> None:
        self.folder = Path(folder)
        try:
            self.settings: dict[str, Any] = read_run_settings(self.folder)
            self.name = str(self.settings["label"])
            self.seed = int(self.settings["seed"])
        except (OSError, ValueError, KeyError) as error:
            raise ConfigError(
                f"{self.folder}: not the folder of one run (no readable config.json); give rank 0's run folder, or "
                "open a comparison with decentral.ComparisonResult"
            ) from error
        self.evaluations = read_evaluations(self.folder / METRICS_FILE)

    @cached_property
    def curves(self) -> dict[str, Floats]:
        """The measured curves by name, such as `curves["accuracy"]`, as arrays of shape `(evaluations,)`.

        Per-node curves have the shape `(evaluations, nodes)`: `node_accuracy`, `node_test_loss`, `node_metric`,
        `bytes_sent`, `notice_bytes`, `batch_sizes` and `samples`. `loss` is the training loss. Unmeasured values are
        NaN, and unmeasured curves are omitted.
        """
        curves = {key: values[0] for key, values in align_runs([self.evaluations]).items()}
        curves["moved_units"] = np.array([row.moved_units for row in self.evaluations], dtype=float)
        for key in NODE_CURVES:
            if any(getattr(row, key) is not None for row in self.evaluations):
                # A run may have been resumed with a metric that it did not have before.
                by_evaluation = [getattr(row, key) or [None] * len(row.bytes_sent) for row in self.evaluations]
                curves[key] = np.array(by_evaluation, dtype=float)
        return {key: values for key, values in curves.items() if not np.isnan(values).all()}

    def to_pandas(self) -> Any:
        """Return the curves as a pandas DataFrame indexed by round.

        Per-node curves have one column per node, such as `node_accuracy 0`.

        Raises:
            ModuleNotFoundError: pandas is not installed.
        """
        import pandas

        columns = {key: values for key, values in self.curves.items() if values.ndim == 1}
        for key, values in self.curves.items():
            if values.ndim == 2:
                columns |= {f"{key} {node}": column for node, column in enumerate(values.T)}
        return pandas.DataFrame(columns).astype({"round": int}).set_index("round")

    def plot(self, y: str | None = None, x: str = "round") -> Picture:
        """Plot one curve against another; by default the accuracy, or the test loss if there are no classes.

        `x` and `y` are keys of `curves`, but `moved_units` and the per-node curves cannot be plotted.

        Raises:
            ConfigError: there is no such curve.
        """
        y = y or ("accuracy" if "accuracy" in self.curves else "test_loss")
        recorded_metric = self.settings.get("metric")
        metric = None if recorded_metric is None else Metric.model_validate(recorded_metric)
        target = metric.target if metric and y == "metric" else None
        if y in ("accuracy", "test_loss"):
            target = self.settings.get("target")
        curves = align_runs([self.evaluations])
        model = AVERAGED_MODEL if all(row.has_averaged_model for row in self.evaluations) else MEAN_OF_NODES
        series = Series(
            self.name,
            COLORS[0],
            marker="o",
            dashed=False,
            values=curves,
            failed=(False,),
            measurement=Measurement(self._describe_clock(), model, describe_metric(metric)),
        )
        return _draw([series], x, y, target)

    def _describe_clock(self) -> str:
        """Return the words for the run's clock, from the comparison in its folder or in that of all its methods."""
        for folder in (self.folder, self.folder.absolute().parent.parent):
            if (folder / COMPARISON_FILE).exists():
                return CLOCKS[read_comparison(folder / COMPARISON_FILE).clock]
        return "time"  # an interrupted run has not recorded its clock

    @cached_property
    def graph(self) -> Graph | None:
        """The graph of the nodes; None for a centralized method."""
        with warnings.catch_warnings(action="ignore"):  # the run gave the same warnings
            topology = build_main_topology(self._experiment)
        return None if topology is None else Graph(topology)

    def model(self, which: int | str = "average", *, weight_matching: bool = False) -> nn.Module:
        """Return a trained model, in evaluation mode on the CPU.

        A model that was trained on a table takes `encoding.encode(rows)` as its input.

        Args:
            which: "average" for the mean of all nodes' models, "best" for the best node's, or a node's number.
            weight_matching: align the nodes' hidden units before averaging, even if the run did not.

        Raises:
            ConfigError: there is no such model.
        """
        chosen = which if isinstance(which, str) else f"node={which}"
        with torch.device("cpu"):  # whatever the caller's default device
            tensors, metadata = load_model(self.folder, None, chosen, weight_matching=weight_matching)
            module = self._build_module(int(metadata.get("node", 0)), tensors)
        module.load_state_dict(tensors)
        module.eval()
        return module

    @cached_property
    def encoding(self) -> RecordedEncoding:
        """Converts rows of the run's table to model inputs, and model outputs to classes or target values.

        Raises:
            ConfigError: the run was not trained on a table.
        """
        return load_encoding(self.folder)

    def predict(self, rows: Any, which: int | str = "average") -> NDArray[Any]:
        """Return a model's predictions for raw rows of a table: classes, or values in the units of the targets.

        Args:
            rows: the path of a table, a DataFrame, or dicts; see `RecordedEncoding.encode`.
            which: as in `model`.

        Raises:
            ConfigError: the run was not trained on a table, or the rows lack one of its inputs.

        Example:
            >>> run.predict([{"age": 61, "town": "north"}])
            array(['ill'], dtype=object)
        """
        inputs = self.encoding.encode(rows)
        module = self.model(which)
        with torch.no_grad():
            batches = torch.split(inputs, EVALUATION_BATCH)
            return np.concatenate([self.encoding.decode(module(batch)) for batch in batches])

    def _build_module(self, node: int, tensors: Mapping[str, Tensor]) -> nn.Module:
        """Build a node's untrained module, which is to load `tensors`.

        If the run recorded an encoding, the sizes come from there, so that the table may since have changed or gone.
        """
        if (self.folder / ENCODING_FILE).exists():
            return self._build_sized(node, self.encoding.sample_shape, self.encoding.outputs)
        if not has_table_of_0_1(self.settings):
            return self._prepared.task.for_node(node).build_module().cpu()
        with suppress(ConfigError):
            module = self._prepared.task.for_node(node).build_module().cpu()
            if all(tensors[name].shape == tensor.shape for name, tensor in module.state_dict().items()):
                return module
        # The table is gone, or is read in another way today. The shapes of the weights then tell the sizes.
        sample = self._build_sized(node, (1,), 2)
        shapes = [(tensors[name].shape, tensor.shape) for name, tensor in sample.state_dict().items()]
        inputs = next((stored[-1] for stored, built in shapes if stored[1:] != built[1:]), 1)
        outputs = next((stored[0] for stored, built in reversed(shapes) if stored[:1] != built[:1] == (2,)), 2)
        return self._build_sized(node, (inputs,), outputs)

    def _build_sized(self, node: int, sample_shape: tuple[int, ...], outputs: int) -> nn.Module:
        experiment = self._experiment
        section = next(section for section, nodes in deal_models(experiment) if node in nodes)
        dtype = getattr(torch, experiment.dtype)
        with warnings.catch_warnings(action="ignore"):  # the run gave the same warnings
            return build_model(section, sample_shape, outputs, self.seed, dtype, experiment.folder)

    @cached_property
    def _experiment(self) -> Experiment:
        """The run's experiment, restored from its settings."""
        optimizer = self.settings["optimizer"] | {"schedule": "constant"}  # a schedule's file may have moved
        settings = self.settings | {"optimizer": optimizer}
        name = settings["algorithm"]["name"]
        # Nothing trains here, so a run that would be refused today opens too.
        if name in METHODS and class_of(name).is_private:
            settings["algorithm"] = {"name": name, "noise": 1}
        return restore_experiment(settings)

    @cached_property
    def _prepared(self) -> PreparedRun:
        """The run as it was prepared: its data, initial model and graph."""
        with warnings.catch_warnings(action="ignore"):  # the run gave the same warnings
            return prepare_main_method(
                self._experiment, load_consensus_steps(self.folder), load_present_sites(self._experiment)
            )

    def __repr__(self) -> str:
        last = format_evaluation(self.evaluations[-1]) if self.evaluations else "not evaluated yet"
        return f"{self.name}, seed {self.seed}: {last}\n{self.folder}"

    def _repr_html_(self) -> str:
        image = b64encode(self.plot()._repr_png_()[0]).decode()
        text = "<br>".join(map(escape, repr(self).splitlines()))
        return f'{text}<br><img width="470" src="data:image/png;base64,{image}" alt="{escape(self.name)}">'


class ComparisonResult:
    """The table, curves and runs of a comparison.

    `decentral.speedup` returns it; the constructor opens an earlier comparison.

    Attributes:
        folder: the run folder.
        document: all results, as in `comparison.json`.

    Raises:
        ConfigError: the folder does not hold a finished comparison.
    """

    def __init__(self, folder: str | PathLike[str]) -> None:
        self.folder = Path(folder)
        self.document = read_comparison(self.folder / COMPARISON_FILE)

    @cached_property
    def runs(self) -> dict[str, list[RunResult]]:
        """The runs of each method, one per seed. Runs that failed before their first evaluation are omitted."""
        return {
            method.name: [
                RunResult(self.folder / run.folder)
                for run in method.per_seed
                if (self.folder / run.folder / "config.json").exists()
            ]
            for method in self.document.methods
        }

    def to_pandas(self) -> Any:
        """Return the table as a pandas DataFrame: one row per method, with medians over the seeds.

        Units are seconds and bytes. `NAME_min` and `NAME_max` give the range. Ratios have `NAME_low` and `NAME_high`
        instead, a 95 % confidence interval that requires six seeds.

        Raises:
            ModuleNotFoundError: pandas is not installed.
        """
        import pandas

        rows = tables.build_plain_rows(self.document)
        for row, method in zip(rows, tables.list_methods(self.document), strict=True):
            for key in [key for key in row if key in RATIOS or key in method.spread]:
                row |= name_ends(key, read_estimate(method, key))
        return pandas.DataFrame(rows).set_index("method")

    def plot(self, y: str | None = None, x: str = "round") -> Picture:
        """Plot one curve against another for all methods; by default the accuracy, or the test loss.

        Raises:
            ConfigError: there is no such curve.
        """
        y = y or self.document.score
        target = self.document.target if y == self.document.score else None
        return _draw(read_series(self.folder, self.document), x, y, target)

    def write_report(self, plot: Sequence[str] = ()) -> Path:
        """Write `report.html` and the folder `report-files`, and return the path of the page.

        `plot` names further curves to plot against rounds, bytes and time, such as `loss`.
        """
        return write_report(self.folder, plot)

    def __repr__(self) -> str:
        with redirect_stdout(StringIO()) as text:
            print_captioned(build_comparison_table(self.document))
        return text.getvalue()

    def _repr_html_(self) -> str:
        titles = ["Method", *(column.title for column in select_columns(self.document))]
        rows = [
            [row.name, *(f"{cell.text}\n{cell.spread}".strip() for cell in row.cells)]
            for row in tables.build_rows(self.document)
        ]
        head = "".join(f"<th>{escape(title)}</th>" for title in titles)
        body = "".join(_format_html_row(row) for row in rows)
        caption = escape(tables.build_full_caption(self.document))
        return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table><p>{caption}</p>"


def _format_html_row(texts: list[str]) -> str:
    cells = [escape(text).replace("\n", "<br>") for text in texts]
    return "<tr>" + "".join(f"<td>{cell}</td>" for cell in cells) + "</tr>"


def _draw(series: list[Series], x: str, y: str, target: float | None) -> Picture:
    """Draw the quantity `y` against `x`; raise ConfigError if one of them was not measured."""
    check_measured(series, x, y)
    return draw_curves(series, x, y, target=target)
