"""The sections of an experiment file, and the only place that defines its YAML keys.

A plain string is a section's name: `topology: ring` is `topology: {name: ring}`. Further keys of a section that names a
function or class are options, checked against its signature. Error messages quote the descriptions of fields.

Sections are imported when they are first used: `--help` needs other modules of this package, and no pydantic.
"""

# mypy: implicit-reexport
# ruff: noqa: F401

from importlib import import_module
from typing import TYPE_CHECKING, Any

from decentral.config.registry import method_named

if TYPE_CHECKING:
    from decentral.config.algorithms import Algorithm, Optimizer
    from decentral.config.clock import Clock, ComputeTime, Crash, Interval
    from decentral.config.compression import Compression
    from decentral.config.data import (
        CIFAR10,
        CIFAR100,
        GCIDE,
        MNIST,
        Augment,
        Data,
        DataFolder,
        Digits,
        FashionMNIST,
        LibSVM,
        MNIST5k,
        PydocTopics,
        Quadratics,
        TableFile,
    )
    from decentral.config.experiment import Checkpoint, Experiment, Method, Metric, Transport, Tune
    from decentral.config.models import CNN, GPT, GRU, MLP, Linear, Logistic, Model, Pretrained, ResNet20
    from decentral.config.options import MethodSection
    from decentral.config.partitions import (
        IID,
        AffineShift,
        Dirichlet,
        GroupedDirichlet,
        ImageShift,
        Natural,
        Partition,
        PowerLaw,
        Quantity,
        Shards,
        Shift,
    )
    from decentral.config.section import (
        DATA_FOLDER,
        OWN_CODE,
        PRETRAINED,
        TABLE_FILE,
        KeyPath,
        NameShorthand,
        OpenSection,
        OwnCode,
        Section,
    )
    from decentral.config.topology import Matcha, Matchings, RandomMatchings, Schedule, Static, Topology

_MODULES = (
    "section",
    "options",
    "clock",
    "topology",
    "data",
    "partitions",
    "models",
    "compression",
    "algorithms",
    "experiment",
)
"""Those that define the names; where two have one, the first is meant."""


def __getattr__(name: str) -> Any:
    """Return a class or constant above, or the section of a method by the name of its class, such as `config.DSGD`."""
    if method := method_named(name):
        return import_module(f"{__name__}.options").method_section(method)
    if name[:1].isupper():  # Python also asks for each module of this package, before it imports that
        for module in _MODULES:
            if name in (names := vars(import_module(f"{__name__}.{module}"))):
                return globals().setdefault(name, names[name])
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
