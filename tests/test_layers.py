"""Imports point down, read from the syntax trees; what no module may do; and what the light commands do not load."""

import ast
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from graphlib import TopologicalSorter
from pathlib import Path

import pytest
from decentral.benchmarks.startup import EXPERIMENT

PACKAGE = Path(__file__).parents[1] / "decentral"

# From the lowest to the highest. A name is a module, or all modules of a folder; each module is in exactly one layer.
LAYERS = {
    "ground": (
        "decentral",
        "decentral.compiled",
        "decentral.errors",
        "decentral.events",
        "decentral.missing_packages",
        "decentral.notices",
        "decentral.operating_system",
        "decentral.registry",
        "decentral.seeding",
        "decentral.shipped",
        "decentral.signatures",
        "decentral.synonyms",
        "decentral.text_encoding",
        "decentral.text_files",
        "decentral.timeline",
    ),
    "config": ("decentral.config", "decentral.user_code", "decentral.user_errors"),
    "topology": ("decentral.topology",),
    "interface": (
        "decentral.double_precision",
        "decentral.fused",
        "decentral.fused_loops",
        "decentral.interface",
        "decentral.peer",
    ),
    "optim": ("decentral.optim",),
    "nn": ("decentral.nn",),
    "compression": ("decentral.compression",),
    "algorithms": ("decentral.algorithms",),
    "transport": ("decentral.transport",),
    "drivers": ("decentral.drivers",),
    "simulator": ("decentral.simulator",),
    "launch": ("decentral.launch",),
    "data": ("decentral.data",),
    "training": ("decentral.runtime", "decentral.training"),
    "wrapping": ("decentral.wrapping",),
    "integrations": ("decentral.integrations",),
    "results": ("decentral.results",),
    "checkpoint": ("decentral.checkpoint",),
    "tracing": ("decentral.tracing",),
    "experiment": ("decentral.experiment",),
    "report": ("decentral.report",),
    "prediction": ("decentral.prediction",),
    "benchmarks": ("decentral.benchmarks",),
    "own_script": ("decentral.own_script",),
    "chaos": ("decentral.chaos",),
    "api": ("decentral.api",),
    "cli": ("decentral.cli", "decentral.__main__"),
}
ORDER = list(LAYERS)
TORCH_FREE = ("ground", "config", "topology")
RUNS_ALGORITHMS = ("decentral.transport", "decentral.drivers", "decentral.simulator", "decentral.launch")
MAY_IMPORT_DISTRIBUTED = (
    "decentral.wrapping.checkpoint_planners",
    "decentral.benchmarks.baselines",
    "decentral.drivers",
    "decentral.launch",
    "decentral.simulator",
    "decentral.training.ddp",
    "decentral.training.ddp_communication",
    "decentral.training.ddp_shared_memory",
    "decentral.training.shards",
    "decentral.transport",
)
MAY_EXECUTE_USER_FILES = ("decentral.topology.gallery",)


def inside(module: str, folder: str) -> bool:
    return module == folder or module.startswith(f"{folder}.")


def inside_any(module: str, folders: Iterable[str]) -> bool:
    return any(inside(module, folder) for folder in folders)


@dataclass(frozen=True)
class Module:
    name: str
    path: Path

    @cached_property
    def tree(self) -> ast.Module:
        return ast.parse(self.path.read_bytes())

    @cached_property
    def import_statements(self) -> list[ast.AST]:
        return [node for node in ast.walk(self.tree) if isinstance(node, ast.Import | ast.ImportFrom)]

    def imports(self) -> Iterator[tuple[str, int]]:
        """What it imports anywhere, under TYPE_CHECKING and inside functions too, with the line."""
        for node in self.import_statements:
            if isinstance(node, ast.Import):
                yield from ((alias.name, node.lineno) for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                assert node.level == 0, f"{self.path.name}:{node.lineno}: a relative import"
                assert node.module is not None
                yield node.module, node.lineno
                yield from ((f"{node.module}.{alias.name}", node.lineno) for alias in node.names)

    def imports_of_ours(self) -> Iterator[tuple[str, int]]:
        """Modules of the package that it imports: `from decentral.data import loading` imports data.loading."""
        for name, line in self.imports():
            if inside(name, "decentral") and name in MODULES and name != self.name:
                yield name, line


def name_of(path: Path) -> str:
    parts = ("decentral", *path.relative_to(PACKAGE).with_suffix("").parts)
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


MODULES = {
    name_of(path): Module(name_of(path), path) for path in sorted(PACKAGE.rglob("*.py")) if "_shipped" not in path.parts
}


def layers_of(module: str) -> list[str]:
    """`decentral` itself stands for its `__init__` alone, not for all that lies below."""
    return [
        layer
        for layer, names in LAYERS.items()
        if any(module == name or (name != "decentral" and inside(module, name)) for name in names)
    ]


def imports_of(folder: str, modules: Iterable[str]) -> list[str]:
    """The lines of some modules that import from a folder."""
    return [
        f"{module}:{line} imports {imported}"
        for module in modules
        for imported, line in MODULES[module].imports()
        if inside(imported, folder)
    ]


def test_there_are_modules_to_read() -> None:
    assert len(MODULES) > 50
    assert {"decentral", "decentral.interface.peer", "decentral.drivers.rank", "decentral.cli.main"} <= MODULES.keys()


def test_each_module_is_in_one_layer() -> None:
    wrong = {module: layers for module in MODULES if len(layers := layers_of(module)) != 1}
    assert not wrong, f"put each in one of {ORDER}"


def test_imports_point_down() -> None:
    upwards = [
        f"{name}:{line} imports {imported}, of the higher layer {layer!r}"
        for name, module in MODULES.items()
        for imported, line in module.imports_of_ours()
        if ORDER.index(layer := layers_of(imported)[0]) > ORDER.index(layers_of(name)[0])
    ]
    assert not upwards


def test_what_runs_algorithms_does_not_import_them() -> None:
    assert not imports_of("decentral.algorithms", [name for name in MODULES if inside_any(name, RUNS_ALGORITHMS)])


def test_the_runtime_knows_no_data() -> None:
    runtime = [name for name in MODULES if inside(name, "decentral.runtime")]
    for forbidden in ("decentral.data", "decentral.training.objective", "decentral.training.task"):
        assert not imports_of(forbidden, runtime)


def test_no_module_imports_itself_round_about() -> None:
    """A cycle works or fails by who is imported first; TopologicalSorter names the cycle."""
    graph = {name: {imported for imported, _ in module.imports_of_ours()} for name, module in MODULES.items()}
    TopologicalSorter(graph).prepare()


def test_the_lowest_layers_do_without_torch() -> None:
    assert not imports_of("torch", [name for name in MODULES if layers_of(name)[0] in TORCH_FREE])


def test_torch_distributed_is_imported_where_ranks_are_made() -> None:
    others = [name for name in MODULES if not inside_any(name, MAY_IMPORT_DISTRIBUTED)]
    assert not imports_of("torch.distributed", others)


FORBIDDEN_MODULES = {"pickle", "cPickle", "_pickle", "cloudpickle", "dill", "joblib", "marshal", "shelve"}
FORBIDDEN_CALLS = {"eval", "exec", "compile", "__import__"}
FORBIDDEN_METHODS = {"yaml.load", "yaml.unsafe_load", "yaml.full_load", "torch.load", "torch.save", "os.system"}
OBJECT_COLLECTIVES = (
    "all_gather_object",
    "broadcast_object_list",
    "gather_object",
    "scatter_object_list",
    "send_object_list",
    "recv_object_list",
)


def offenses(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Ways for foreign bytes to become running code: pickle in all its names, and Python's own."""
    for node in ast.walk(tree):
        match node:
            case ast.Import(names=names):
                yield from ((node.lineno, a.name) for a in names if a.name.split(".")[0] in FORBIDDEN_MODULES)
            case ast.ImportFrom(module=str(module), names=names):
                full = [f"{module}.{alias.name}" for alias in names]
                if module.split(".")[0] in FORBIDDEN_MODULES:
                    yield node.lineno, module
                yield from ((node.lineno, name) for name in full if name in FORBIDDEN_METHODS)
                yield from ((node.lineno, a.name) for a in names if a.name in OBJECT_COLLECTIVES)
            case ast.Call(func=ast.Name(id=name)) if name in FORBIDDEN_CALLS:
                yield node.lineno, name
            case ast.Attribute(attr=name) if name in OBJECT_COLLECTIVES or name == "exec_module":
                yield node.lineno, name
            case ast.Attribute() if ast.unparse(node) in FORBIDDEN_METHODS:
                yield node.lineno, ast.unparse(node)
            case ast.keyword(arg="weights_only" | "allow_pickle", value=value):
                yield value.lineno, f"{node.arg}={ast.unparse(value)}"


def test_no_foreign_byte_becomes_code() -> None:
    """A peer that may send pickle runs code here: torch's object collectives and torch.load are pickle underneath.
    The gallery executes the user's own topology file, which is code by promise; nothing else does.
    """
    found = [(name, line, what) for name, module in MODULES.items() for line, what in offenses(module.tree)]
    executed = [(name, what) for name, _, what in found if name in MAY_EXECUTE_USER_FILES]
    assert executed == [(name, "exec_module") for name in MAY_EXECUTE_USER_FILES]
    assert not [f"{name}:{line}: {what}" for name, line, what in found if name not in MAY_EXECUTE_USER_FILES]


@pytest.mark.parametrize(
    "text",
    [
        "import pickle",
        "import _pickle as p",
        "from pickle import loads",
        "from torch import load",
        "eval('1')",
        "exec(text)",
        "torch.load(path)",
        "torch.load(path, weights_only=False)",
        "np.load(path, allow_pickle=True)",
        "dist.all_gather_object(a, b)",
        "from torch.distributed import broadcast_object_list",
        "torch.distributed.send_object_list([x])",
        "spec.loader.exec_module(module)",
        "def f():\n    import dill.source",
    ],
)
def test_the_reader_of_syntax_trees_sees(text: str) -> None:
    assert list(offenses(ast.parse(text)))


def loaded_by(program: str) -> set[str]:
    """The modules that a fresh interpreter holds at the end of a program."""
    ending = "\nimport sys; print('\\n' + ' '.join(sorted(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", program + ending], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines()[-1].split())


def run_as(*arguments: str) -> str:
    """A program that does what `python -m decentral ARGUMENTS` does, and goes on afterwards."""
    return (
        "import runpy, sys\n"
        f"sys.argv = {['decentral', *arguments]!r}\n"
        "try:\n    runpy.run_module('decentral', run_name='__main__', alter_sys=True)\n"
        "except SystemExit as end:\n    assert not end.code, end.code\n"
    )


LIGHT_COMMANDS = (
    ("--help",),
    ("topology", "--help"),
    ("topology", "show", "--help"),
    ("data", "--help"),
    ("train", "--help"),
    ("speedup", "--help"),
    ("compare", "--help"),
    ("launch", "--help"),
    ("trace", "--help"),
    ("doctor", "--help"),
    ("bench", "compress", "--help"),
)
"""Help is asked for often, and torch takes seconds to import."""


def test_help_loads_nothing_that_computes_or_draws() -> None:
    heavy = {"torch", "matplotlib", "numpy", "networkx", "decentral.config"}
    program = "".join(
        f"{run_as(*command)}loaded = {heavy} & sys.modules.keys()\nassert not loaded, ({command}, loaded)\n"
        for command in LIGHT_COMMANDS
    )
    assert "decentral.cli.main" in loaded_by(program)


@pytest.mark.long
def test_graphs_are_listed_without_torch_and_shown_without_matplotlib() -> None:
    assert "torch" not in loaded_by(run_as("topology", "list"))
    assert "matplotlib" not in loaded_by(run_as("topology", "show", "ring"))  # which draws with characters


@pytest.mark.long
def test_an_experiment_imports_the_methods_that_it_names_alone() -> None:
    """`launch FILE` checks the options of `algorithm:`, which a method's class declares, and that needs torch."""
    experiment = str(PACKAGE.parent / "launch" / "quickstart.yaml")
    loaded = loaded_by(run_as("launch", experiment, "--with", "slurm", "--dry-run"))
    assert {"torch", "decentral.algorithms.gossip.dsgd", "decentral.algorithms.centralized.fedavg"} <= loaded
    assert not [name for name in loaded if inside(name, "decentral.algorithms.tokens") or name.endswith(".choco")]


@pytest.mark.long
def test_a_short_simulation_loads_what_it_needs(tmp_path: Path) -> None:
    """numba takes a second, torch._dynamo as long as torch, and the others a part of a second each."""
    (tmp_path / "tiny.yaml").write_text(EXPERIMENT)
    loaded = loaded_by(run_as("simulate", str(tmp_path / "tiny.yaml"), "--out", str(tmp_path / "run")))
    assert "decentral.drivers.lockstep" in loaded
    assert not loaded & {"numba", "torch._dynamo", "matplotlib", "sklearn", "jinja2", "rich.progress", "scipy.optimize"}


@pytest.mark.long
def test_the_lowest_layers_load_no_torch() -> None:
    """The syntax trees see our own imports; this sees what those import in turn."""
    names = [name for name in MODULES if layers_of(name)[0] in TORCH_FREE]
    loaded = loaded_by("".join(f"import {name}\n" for name in names))
    assert set(names) <= loaded
    assert not [name for name in loaded if inside(name, "torch")]
