"""`decentral.sweep`: the command of the same name as a Python function, and its result."""

from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from io import StringIO
from os import PathLike
from pathlib import Path
from typing import Any

from decentral.errors import ConfigError
from decentral.experiment.api.experiments import check_importable, choose_folder
from decentral.experiment.api.settings import ExperimentSource, load, to_plain, write_experiment
from decentral.experiment.launching.sweep import SweepRequest, run_sweep
from decentral.experiment.report.console import print_captioned
from decentral.experiment.report.joint_page import write_joint_page
from decentral.experiment.report.joint_report import read_joint_report
from decentral.experiment.report.paper_files import list_plain_records
from decentral.experiment.report.swept_figures import draw_panel, list_panels
from decentral.experiment.report.terminal_table import build_joint_tables
from decentral.experiment.sweep.folder import SweepFolder
from decentral.topology.drawing.picture import Picture


class SweepResult:
    """The tables and plots of a sweep, or of several comparisons, with their seeds pooled.

    `decentral.sweep` returns it; the constructor opens an earlier sweep, or combines the comparisons in several
    folders.

    Attributes:
        folder: the sweep's folder, or the common parent folder of the comparisons.
        missing: for each cell without a result, the reason. The keys are titles such as `nodes=4, seed=0`.

    Raises:
        ConfigError: the folders cannot be read, or no cell has finished.
    """

    def __init__(self, folder: str | PathLike[str], *others: str | PathLike[str]) -> None:
        if not others:
            SweepFolder.read(Path(folder))
        self._report = read_joint_report([Path(each) for each in (folder, *others)])
        self.folder = self._report.folder
        self.missing = dict(self._report.missing)

    def to_pandas(self) -> Any:
        """Return a pandas DataFrame with one row per method and combination of swept values.

        Its results are medians over the seeds, with units, ranges and intervals as in `ComparisonResult.to_pandas`.

        Raises:
            ModuleNotFoundError: pandas is not installed.
        """
        import pandas

        return pandas.DataFrame(list_plain_records(self._report.table))

    def plot(self, y: str, x: str, where: Mapping[str, Any] | None = None) -> Picture:
        """Plot a result against a swept key, for all methods.

        Args:
            y: a result's column in `to_pandas`, such as `seconds_to_target` or `scaling_to_target`.
            x: the swept key.
            where: the value of each other swept key.

        Raises:
            ConfigError: there is no such result or key, or `where` does not select exactly one plot.
        """
        table = self._report.table
        panels = list_panels(table, y, x)
        wanted = to_plain(where or {})
        chosen = [panel for panel in panels if all(panel.where.get(key) == value for key, value in wanted.items())]
        if len(chosen) != 1:
            raise ConfigError(f"found where={wanted}; required: values that select one plot, such as {panels[0].where}")
        return draw_panel(table, chosen[0])

    def write_report(self, plot: Sequence[str] = ()) -> Path:
        """Write `report.html` and the folder `report-files`, and return the path of the page.

        `plot` names additional results to plot, or curves of a sweep, such as `loss`.
        """
        return write_joint_page(self._report, plot)

    def __repr__(self) -> str:
        with redirect_stdout(StringIO()) as text:
            for table in build_joint_tables(self._report):
                print_captioned(table)
        return text.getvalue()


def sweep(
    experiment: ExperimentSource,
    vary: Mapping[str, Sequence[Any]] | None = None,
    /,
    *,
    simulated: bool = False,
    tune: bool = False,
    cores: int | None = None,
    gpus: Sequence[int] | None = None,
    out: str | PathLike[str] | None = None,
    resume: str | PathLike[str] | None = None,
    **settings: Any,
) -> SweepResult:
    """Compare an experiment's methods for each combination of the swept values, as `decentral sweep` does.

    Each combination, a *cell*, runs in a separate process. Failed cells are listed in the result's `missing`.

    Args:
        experiment, out, settings: see `simulate`. Define your own functions and classes in a module.
        vary: the values of each key, such as `{"nodes": [1, 2, 4]}`, in addition to the experiment's `sweep`.
        simulated, tune: see `speedup`.
        cores: how many cores the cells share; by default all.
        gpus: indices of the GPUs that the cells share; by default all.
        resume: folder of an earlier sweep. Its finished runs are not repeated.

    Raises:
        DecentralError: bad input, or all cells have failed.

    Example:
        >>> swept = decentral.sweep(experiment, {"seed": [0]}, simulated=True, baselines=[])
        >>> len(swept.to_pandas())
        1
    """
    swept = {f"sweep.{key}": [*values] if isinstance(values, range) else values for key, values in (vary or {}).items()}
    loaded = load(experiment, **settings, **swept)
    check_importable(loaded, "")
    folder = choose_folder(loaded.experiment.name, out, resume)
    if resume is not None:
        SweepFolder.read(folder)
    with write_experiment(loaded, folder) as (file, overrides):
        ended = run_sweep(SweepRequest(file, overrides, folder, resume is not None, simulated, tune), cores, gpus)
    if not any(map(ended.is_finished, ended.plan.cells)):
        ended.raise_on_failure()
    result = SweepResult(folder)
    result.write_report()
    return result
