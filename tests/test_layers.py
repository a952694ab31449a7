"""Imports follow allowed edges; what no module may do; and what the light commands do not load."""

import ast
import gc
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache, cached_property
from graphlib import TopologicalSorter
from pathlib import Path
from typing import cast

import pytest

from decentral.config.registry import METHODS, class_of
from decentral.experiment.benchmarks.startup import EXPERIMENT
from decentral.interface import Algorithm
from tests.support.loaded_modules import loaded_by
from tests.support.ports import find_port

PACKAGE = Path(__file__).parents[1] / "decentral"

TOP = "top"
"""Stands for the few modules beside the packages, which all may import."""
ALLOWED_IMPORTS = {
    TOP: "",
    "patches": "",
    "config": "",
    "topology": "config",
    "primitives": "",
    "interface": "patches config topology primitives",
    "optim": "patches config interface",
    "nn": "patches config interface",
    "compression": "config topology primitives interface",
    "data": "config interface",
    "algorithms": "config topology primitives interface optim nn compression data",
    "runtime": "patches config topology primitives interface nn compression algorithms",
    "integrations": "patches config topology primitives interface nn compression algorithms runtime",
    "experiment": (
        "patches config topology primitives interface optim nn compression data algorithms runtime integrations"
    ),
    "cli": "config topology optim data runtime experiment",
}
"""The packages that each one may import."""
FOR_PICKLES = ("decentral.training", "decentral.wrapping", "decentral.experiment.training")
"""Paths that pickles of whole models name. No module imports them."""
ABOVE_THE_CORE = ("experiment", "cli")
EXTRAS = tuple(
    f"decentral.{name}"
    for name in (
        *("nn", "optim"),
        *(f"algorithms.{family}" for family in ("distillation", "federated", "hub", "private", "robust")),
        *("algorithms.gossip.masked_dsgd", "algorithms.mixers.pruning_mask"),  # gossip with `nn`'s sparsity
        *("algorithms.gossip.matched_averaging", "runtime.matched_models"),  # and with its weight matching
    )
)
"""The tier on which the core may not depend. The core is the rest, without the packages ABOVE_THE_CORE."""
ENTRANCES = {
    "decentral.algorithms.centralized.fedavg": "with `participation` it becomes a federated method",
    "decentral.integrations.loop.arguments.plans": "with `weight_matching`, a method becomes its matched form",
    "decentral.integrations.loop.model.weight_matching": "checks and applies that argument",
}
"""Modules of the core with a function that imports an extra, once the user has asked for it."""
SURVIVAL = ("decentral.runtime.survival", "decentral.integrations.loop.survival")
"""What only a job with `survive` loads."""
PLAIN_CORE = tuple(
    f"decentral.{name}" for name in ("runtime.node", "runtime.drivers.rank", "integrations.loop.steps.step_loop")
)
REPLICAS = ("decentral.runtime.replica.replica", "decentral.integrations.loop.ddp.ddp_replica")
WATCHER = ("decentral.integrations.loop.watch", "decentral.integrations.loop.ddp.ddp_watcher")
TORCHS_HOOKS = re.compile(r"register_\w*(?:forward|backward|grad|state_dict|step_pre|step_post)\w*hook|register_hook")
BUILD_NODES = {
    **dict.fromkeys(REPLICAS, "the core"),
    "decentral.runtime.node_building": "chooses the class for the others",
    "decentral.experiment.loops.simulated_nodes": "the simulator",
    "decentral.runtime.planning.method_trial_runs": "the short simulation that tries a user's method",
}
WORDS_OF_SURVIVAL = re.compile(
    r"membership|evict|left.out|rejoin|come.back|lost.neighbors|Excluded|LostBarrier|\.survive"
)
NOT_FOR_DSGD = (
    *EXTRAS,
    *(f"decentral.algorithms.{name}" for name in ("asynchronous", "centralized", "compressed", "directed")),
    *(f"decentral.algorithms.{name}" for name in ("streaming", "tokens", "tracking")),
    *(f"decentral.runtime.{name}" for name in ("simulator", "emulation", "drivers.lockstep", "programs")),
    *(f"decentral.topology.files.{name}" for name in ("graph_files", "dot_files", "edge_lists", "text_matrices")),
    *(f"decentral.config.{name}" for name in ("link_tables", "strict_yaml", "text_layout")),
    *(f"decentral.runtime.transport.tcp.{name}" for name in ("certificates", "endpoint", "session")),
    *SURVIVAL,
    "decentral.runtime.launch.supervision",
    *("cryptography.x509", "decentral.data", "decentral.experiment"),
)
"""What a script with `dsgd` does not load: other families, the simulator, readers of files, survival, and TLS."""
TORCH_FREE = (TOP, "config", "topology")
RUNS_ALGORITHMS = tuple(
    f"decentral.runtime.{name}" for name in ("transport", "drivers", "simulator", "launch", "survival")
)
MAY_IMPORT_DISTRIBUTED = (
    *RUNS_ALGORITHMS,
    "decentral.patches",
    "decentral.runtime.ddp",
    "decentral.runtime.trees",
    "decentral.integrations.tree_hook",
    "decentral.integrations.hsdp_hook",
    "decentral.integrations.unused_hook",
    "decentral.integrations.loop.measurement.ddp_script",
    "decentral.runtime.shards",
    "decentral.runtime.coordination",  # for the store
    "decentral.runtime.health",
    "decentral.integrations.loop.job",  # for an annotation
    "decentral.integrations.trainers.sharding",
    "decentral.experiment.benchmarks.baselines",
)
MAY_EXECUTE_USER_FILES = {
    "decentral.integrations.loop.measurement.site.sitecustomize": 3,  # the file that it hides; twice torch's loader
    "decentral.topology.gallery": 1,
}
"""How often each names `exec_module`."""
STORE_ATTRIBUTES = {"store", "shared_store", "supervisors_store", "open_store", "run_store"}
LEAVES = {ast.Name, ast.Constant, ast.Load, ast.Store, str, int, bool, type(None)}
"""Parts of syntax trees that the tests look at only from above."""


def inside(module: str, folder: str) -> bool:
    return module == folder or module.startswith(f"{folder}.")


def inside_any(module: str, folders: Iterable[str]) -> bool:
    return any(inside(module, folder) for folder in folders)


def list_nodes(path: Path) -> list[ast.AST]:
    """A file's syntax tree without the LEAVES, in a third of the time of `ast.walk`."""
    nodes: list[ast.AST] = [ast.parse(path.read_bytes())]
    for node in nodes:
        for field in node._fields:
            value = getattr(node, field)
            if isinstance(value, list):
                nodes += [child for child in value if type(child) not in LEAVES]
            elif type(value) not in LEAVES:
                nodes.append(value)
    return nodes


def find_compared_names(nodes: Iterable[ast.AST]) -> Iterator[tuple[int, str]]:
    """The names within comparisons and within tests of a class."""
    for node in nodes:
        match node:
            case ast.Compare() | ast.Call(func=ast.Name(id="isinstance" | "issubclass")):
                yield from ((node.lineno, part.id) for part in ast.walk(node) if isinstance(part, ast.Name))


@dataclass(frozen=True)
class Findings:
    """What the tests need of a syntax tree. To keep the trees of all modules would take longer than to parse them."""

    import_statements: list[ast.Import | ast.ImportFrom]
    eager_lines: set[int]  # of the imports that run when the module is imported
    typing_lines: set[int]  # of those under TYPE_CHECKING
    compared_names: list[tuple[int, str]]
    offenses: list[tuple[int, str]]
    patches: list[tuple[int, str]]
    tensors_without_device: list[int]
    stores: list[int]


@dataclass(frozen=True)
class Module:
    name: str
    path: Path

    @cached_property
    def findings(self) -> Findings:
        nodes = list_nodes(self.path)
        statements = cast(ast.Module, nodes[0]).body
        for_types = [each for each in statements if type(each) is ast.If and "TYPE_CHECKING" in ast.unparse(each.test)]
        return Findings(
            eager_lines={each.lineno for each in statements},
            typing_lines={each.lineno for block in for_types for each in block.body},
            import_statements=[node for node in nodes if type(node) in (ast.Import, ast.ImportFrom)],
            compared_names=list(find_compared_names(nodes)),
            offenses=list(offenses(nodes)),
            stores=[node.lineno for node in nodes if type(node) is ast.Attribute and node.attr in STORE_ATTRIBUTES],
            patches=list(find_patches(nodes)),
            tensors_without_device=list(find_tensors_without_device(nodes)),
        )

    def imports(self) -> Iterator[tuple[str, int]]:
        """What it imports anywhere, under TYPE_CHECKING and inside functions too, with the line."""
        for node in self.findings.import_statements:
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


@cache
def package_of(module: str) -> str:
    name = "cli" if module == "decentral.__main__" else [*module.split("."), ""][1]
    return name if (PACKAGE / name / "__init__.py").exists() and name else TOP


def imports_of(folder: str, modules: Iterable[str]) -> list[str]:
    """The lines of some modules that import from a folder."""
    return [
        f"{module}:{line} imports {imported}"
        for module in modules
        for imported, line in MODULES[module].imports()
        if inside(imported, folder)
    ]


@pytest.fixture(autouse=True, scope="module")
def _without_collection() -> Iterator[None]:
    """Keep the garbage collector from searching the syntax trees again and again while they grow."""
    gc.disable()
    yield
    gc.enable()


def test_there_are_modules_to_read() -> None:
    assert len(MODULES) > 50
    assert {
        "decentral",
        "decentral.interface.peer",
        "decentral.runtime.drivers.rank",
        "decentral.cli.main",
    } <= MODULES.keys()


def test_the_packages_import_each_other_along_the_allowed_edges() -> None:
    edges = {
        (package_of(name), package_of(imported)): f"{name}:{line} imports {imported}"
        for name, module in MODULES.items()
        for imported, line in module.imports_of_ours()
        if package_of(imported) not in (TOP, package_of(name)) and name not in FOR_PICKLES
    }
    allowed = {(package, other) for package, others in ALLOWED_IMPORTS.items() for other in others.split()}
    assert not [example for edge, example in edges.items() if edge not in allowed]
    assert not allowed - edges.keys(), "nothing uses these edges"
    assert {*map(package_of, MODULES)} == ALLOWED_IMPORTS.keys()
    TopologicalSorter({package: others.split() for package, others in ALLOWED_IMPORTS.items()}).prepare()


@pytest.mark.parametrize("stub", FOR_PICKLES)
def test_only_pickle_imports_an_old_path(stub: str) -> None:
    assert stub in MODULES
    assert not imports_of(stub, MODULES)


def test_the_core_does_not_depend_on_the_extras() -> None:
    core = [name for name in MODULES if package_of(name) not in ABOVE_THE_CORE and not inside_any(name, EXTRAS)]
    imports = [
        (name, line)
        for name in core
        for imported, line in MODULES[name].imports_of_ours()
        if inside_any(imported, EXTRAS) and line not in MODULES[name].findings.typing_lines
    ]
    assert set(EXTRAS) <= MODULES.keys()
    assert not [(name, line) for name, line in imports if line in MODULES[name].findings.eager_lines]
    assert {name for name, _ in imports} == ENTRANCES.keys()


@pytest.mark.parametrize("name", PLAIN_CORE)
def test_node_driver_and_step_loop_know_nothing_of_membership(name: str) -> None:
    assert WORDS_OF_SURVIVAL.search(MODULES["decentral.runtime.survival.driver"].path.read_text(encoding="utf-8"))
    lines = MODULES[name].path.read_text(encoding="utf-8").splitlines()
    found = [line.strip() for line in lines if WORDS_OF_SURVIVAL.search(line)]
    # A state that is saved within a segment is that of a node without links, which is the method's own notion.
    assert found in ([], ["self.algorithm.come_back(state, self.peer)"])
    assert not [imported for imported, _ in MODULES[name].imports() if inside_any(imported, SURVIVAL)]


@pytest.mark.parametrize("name", [*REPLICAS, "decentral.runtime.replica.flat_model", "decentral.runtime.node"])
def test_the_core_sets_no_hook_patches_nothing_and_knows_no_watcher(name: str) -> None:
    assert TORCHS_HOOKS.search(MODULES[f"{WATCHER[0]}.script_hooks"].path.read_text(encoding="utf-8"))
    assert not TORCHS_HOOKS.search(MODULES[name].path.read_text(encoding="utf-8"))
    assert not [found for found, _ in MODULES[name].imports() if inside_any(found, (*WATCHER, "decentral.patches"))]


def test_experiments_know_no_watcher() -> None:
    training = [name for name in MODULES if inside_any(name, [f"decentral.experiment.{f}" for f in ("loops", "tasks")])]
    assert imports_of(REPLICAS[0], training)
    assert not [line for part in WATCHER for line in imports_of(part, training)]


def test_only_the_core_and_the_simulator_build_a_node() -> None:
    call = re.compile(r"(?<!class )(?<!def )\b(?:build_node|Node|DDPNode|SurvivingNode)\(")
    building = {name for name, module in MODULES.items() if call.search(module.path.read_text(encoding="utf-8"))}
    assert building == BUILD_NODES.keys()


def test_no_code_outside_the_algorithms_tests_the_class_of_a_method() -> None:
    """It asks for traits, which a user's own class can have too."""
    for name in METHODS:
        class_of(name)
    kinds, methods = [Algorithm], set[str]()
    while kinds:
        subclasses = [kind for kind in kinds.pop().__subclasses__() if inside(kind.__module__, "decentral.algorithms")]
        kinds += subclasses
        methods |= {kind.__name__ for kind in subclasses}
    tests = [
        f"{name}:{line}"
        for name, module in MODULES.items()
        if not inside(name, "decentral.algorithms")
        for line, compared in module.findings.compared_names
        if compared in methods
    ]
    assert len(methods) > len(METHODS)
    assert not tests


def test_what_runs_algorithms_does_not_import_them() -> None:
    assert not imports_of("decentral.algorithms", [name for name in MODULES if inside_any(name, RUNS_ALGORITHMS)])


def test_no_module_imports_itself_round_about() -> None:
    """A cycle works or fails by who is imported first; TopologicalSorter names the cycle."""
    graph = {name: {imported for imported, _ in module.imports_of_ours()} for name, module in MODULES.items()}
    TopologicalSorter(graph).prepare()


def test_the_lowest_layers_do_without_torch() -> None:
    assert not imports_of("torch", [name for name in MODULES if package_of(name) in TORCH_FREE])


def test_torch_distributed_is_imported_where_ranks_are_made() -> None:
    others = [name for name in MODULES if not inside_any(name, MAY_IMPORT_DISTRIBUTED)]
    assert not imports_of("torch.distributed", others)


def test_loops_and_experiments_touch_no_store() -> None:
    users = [name for name in MODULES if inside_any(name, ("decentral.integrations", "decentral.experiment"))]
    for module in ("operations", "replicated_store", "signed_store", "timed_store"):
        assert not imports_of(f"decentral.runtime.transport.store.{module}", users)
    assert not [(name, line) for name in users for line in MODULES[name].findings.stores]


FORBIDDEN_MODULES = {"pickle", "cPickle", "_pickle", "cloudpickle", "dill", "joblib", "marshal", "shelve"}
RESTRICTED_UNPICKLER = ("decentral.data.readers.pickled_arrays", "pickle")  # for CIFAR; it builds only arrays
FORBIDDEN_CALLS = {"eval", "exec", "compile", "__import__"}
FORBIDDEN_METHODS = {
    "pickle.load",
    "pickle.loads",
    "yaml.load",
    "yaml.unsafe_load",
    "yaml.full_load",
    "torch.load",
    "torch.save",
    "os.system",
}
OBJECT_COLLECTIVES = (
    "all_gather_object",
    "broadcast_object_list",
    "gather_object",
    "scatter_object_list",
    "send_object_list",
    "recv_object_list",
)


FACTORIES = {
    *("tensor", "as_tensor", "asarray", "scalar_tensor", "empty", "empty_strided", "zeros", "ones", "full", "eye"),
    *("arange", "linspace", "logspace", "rand", "randn", "randint", "randperm", "tril_indices", "triu_indices"),
}
"""Functions of torch that follow `torch.set_default_device`."""


def find_tensors_without_device(nodes: Iterable[ast.AST]) -> Iterator[int]:
    for node in nodes:
        match node:
            case ast.Call(func=ast.Attribute(value=ast.Name(id="torch"), attr=name)) if name in FACTORIES:
                if not any(keyword.arg in ("device", None) for keyword in node.keywords):
                    yield node.lineno


def test_every_new_tensor_names_its_device() -> None:
    """With a GPU as the default device, buffers for main memory would be made there, and could not be pinned."""
    assert list(find_tensors_without_device(ast.walk(ast.parse("torch.ones(1, device=d)\ntorch.ones(1)")))) == [2]
    assert not [f"{name}:{line}" for name, module in MODULES.items() for line in module.findings.tensors_without_device]


def offenses(nodes: Iterable[ast.AST]) -> Iterator[tuple[int, str]]:
    """Ways for foreign bytes to become running code: pickle in all its names, and Python's own."""
    for node in nodes:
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
            case ast.Attribute(value=ast.Name(id=owner), attr=name) if f"{owner}.{name}" in FORBIDDEN_METHODS:
                yield node.lineno, f"{owner}.{name}"
            case ast.keyword(arg="weights_only" | "allow_pickle", value=value):
                yield value.lineno, f"{node.arg}={ast.unparse(value)}"


def test_no_foreign_byte_becomes_code() -> None:
    """A peer that may send pickle runs code here: torch's object collectives and torch.load are pickle underneath.
    The gallery executes the user's own topology file, which is code by promise; nothing else does.
    """
    found = [(name, line, what) for name, module in MODULES.items() for line, what in module.findings.offenses]
    executed = [(name, what) for name, _, what in found if name in MAY_EXECUTE_USER_FILES]
    assert executed == [(name, "exec_module") for name, count in MAY_EXECUTE_USER_FILES.items() for _ in range(count)]
    found = [(name, line, what) for name, line, what in found if (name, what) != RESTRICTED_UNPICKLER]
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
    assert list(offenses(ast.walk(ast.parse(text))))


FOREIGN_PACKAGES = ("torch", "accelerate", "transformers", "lightning", "pytorch_lightning")
FOREIGN_NAMES = (*FOREIGN_PACKAGES, "dist", "nn", "distributed_c10d")
"""The names under which our modules have those packages and their parts."""
INTROSPECTION = {
    *("_getframe", "_current_frames", "currentframe", "walk_stack", "f_back", "f_locals", "f_globals"),  # frames
    *("get_referrers", "get_referents", "get_objects"),  # the garbage collector
    *("in_dll", "pythonapi"),  # ctypes on the insides of a library or of Python
}
PATCHES_ELSEWHERE = {
    "decentral.errors": "finds the user's line for a warning; the patches import this module",
    "decentral.config.user_errors": "reads the names in a traceback of the user's code, to suggest one",
    "decentral.runtime.health.own_trouble": "knows the texts of a full disk in any library",
    "decentral.runtime.planning.method_trial_runs": "reads Python's warning of a coroutine that nobody awaits",
}


def is_private(dotted: str) -> bool:
    """Whether a name leads through a private part of a foreign package; torch documents `_foreach_*`."""
    first, *parts = dotted.split(".")
    private = [part for part in parts if part.startswith("_") and not part.startswith(("__", "_foreach_"))]
    return first in FOREIGN_NAMES and bool(private)


def find_root(node: ast.expr) -> str:
    """The first name of an expression such as `torch.optim.SGD`; empty for any other."""
    while isinstance(node, ast.Attribute):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def find_patches(nodes: Iterable[ast.AST]) -> Iterator[tuple[int, str]]:
    """Uses of frames, the garbage collector, private parts of other packages, and the texts of errors."""
    for node in nodes:
        match node:
            case ast.Import(names=names):
                yield from ((node.lineno, alias.name) for alias in names if is_private(alias.name))
            case ast.ImportFrom(module=str(module), names=names):
                for alias in names:
                    if is_private(f"{module}.{alias.name}") or alias.name in INTROSPECTION:
                        yield node.lineno, f"{module}.{alias.name}"
            case ast.Attribute(attr=name, ctx=context):
                is_foreign = find_root(node) in FOREIGN_NAMES
                changes_class = name == "__class__" and isinstance(context, ast.Store)
                if name in INTROSPECTION or changes_class or (is_foreign and is_private(f"torch.{name}")):
                    yield node.lineno, ast.unparse(node)
            case ast.Call(func=ast.Name(id="setattr"), args=[owner, *_]) if find_root(owner) in FOREIGN_NAMES:
                yield node.lineno, ast.unparse(node)
            case ast.Compare(ops=[ast.In() | ast.NotIn()], comparators=[ast.Call(func=ast.Name(id="str")) as text]):
                if "error" in ast.unparse(text) or "message" in ast.unparse(text):
                    yield node.lineno, ast.unparse(node)


def test_patches_of_other_packages_are_in_one_package() -> None:
    """There each has its reason, and a test that fails when the other package changes."""
    outside = [name for name in MODULES if package_of(name) != "patches" and name not in PATCHES_ELSEWHERE]
    found = [f"{name}:{line}: {what}" for name in outside for line, what in MODULES[name].findings.patches]
    assert not found
    assert all(MODULES[name].findings.patches for name in PATCHES_ELSEWHERE), "an exception is not needed"


def test_each_patch_names_a_test_that_needs_it_and_what_would_end_it() -> None:
    for path in (PACKAGE / "patches").glob("[a-z]*.py"):
        found = re.search(r"^Needed by: (\S+\.py).*\nUpstream: ", path.read_text(encoding="utf-8"), re.MULTILINE)
        assert path.stem == "foreign_changes" or (found and (PACKAGE.parent / found[1]).is_file()), path.stem


def test_each_patch_is_listed_and_has_a_test() -> None:
    names = [path.stem for path in (PACKAGE / "patches").glob("[a-z]*.py")]
    table = (PACKAGE / "patches" / "__init__.py").read_text(encoding="utf-8")
    assert not [name for name in names if name not in table]
    assert not [name for name in names if not (Path(__file__).parent / "patches" / f"test_{name}.py").exists()]


@pytest.mark.parametrize(
    "text",
    [
        "sys._getframe(1)",
        "from inspect import currentframe",
        "gc.get_referrers(kind)",
        "ctypes.CDLL(torch._C.__file__)",
        "import torch._dynamo",
        "from torch.utils._pytree import tree_map",
        "from torch.nn.modules.conv import _ConvNd",
        "dist.distributed_c10d._world",
        "setattr(dist.ProcessGroup, name, method)",
        "gradient.__class__ = Watched",
        "'Broken pipe' in str(error)",
    ],
)
def test_the_search_for_patches_sees(text: str) -> None:
    assert list(find_patches(ast.walk(ast.parse(text))))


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


@pytest.mark.processes
@pytest.mark.unforked
def test_help_loads_nothing_that_computes_or_draws() -> None:
    heavy = {"torch", "matplotlib", "numpy", "networkx", "decentral.config.section"}
    program = "".join(
        f"{run_as(*command)}loaded = {heavy} & sys.modules.keys()\nassert not loaded, ({command}, loaded)\n"
        for command in LIGHT_COMMANDS
    )
    assert "decentral.cli.main" in loaded_by(program)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_graphs_are_listed_without_torch_and_shown_without_matplotlib() -> None:
    assert "torch" not in loaded_by(run_as("topology", "list"))
    assert "matplotlib" not in loaded_by(run_as("topology", "show", "ring"))  # which draws with characters


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_a_report_is_written_without_torch() -> None:
    modules = "page", "joint_page", "terminal_table"
    assert "torch" not in loaded_by("".join(f"import decentral.experiment.report.{name}\n" for name in modules))


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_a_report_that_is_up_to_date_needs_no_matplotlib() -> None:
    modules = "updating", "terminal_table"
    assert "matplotlib" not in loaded_by("".join(f"import decentral.experiment.report.{name}\n" for name in modules))


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_an_experiment_imports_the_methods_that_it_names_alone() -> None:
    """`launch FILE` checks the options of `algorithm:`, which a method's class declares, and that needs torch."""
    loaded = loaded_by(run_as("launch", "quickstart", "--with", "slurm", "--dry-run"))
    assert {"torch", "decentral.algorithms.gossip.dsgd", "decentral.algorithms.centralized.fedavg"} <= loaded
    assert not [name for name in loaded if inside(name, "decentral.algorithms.tokens") or name.endswith(".choco")]


@pytest.mark.processes
@pytest.mark.unforked
def test_a_short_simulation_loads_what_it_needs(tmp_path: Path) -> None:
    """numba takes a second, torch._dynamo as long as torch, and the others a part of a second each."""
    (tmp_path / "tiny.yaml").write_text(EXPERIMENT)
    loaded = loaded_by(run_as("simulate", str(tmp_path / "tiny.yaml"), "--out", str(tmp_path / "run")))
    assert "decentral.runtime.drivers.lockstep" in loaded
    assert not [name for name in loaded if inside_any(name, SURVIVAL)]
    assert not loaded & {"numba", "torch._dynamo", "matplotlib", "sklearn", "jinja2", "rich.progress", "scipy.optimize"}


SCRIPT = """
import sys, torch, decentral
decentral.init()
model = torch.nn.Linear(4, 2)
model, optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters()), algorithm="dsgd", topology="ring")
model(torch.full((2, 4), 1.0 + decentral.rank())).sum().backward()
optimizer.step()
with decentral.evaluate_averaged(model):
    pass
with open(f"modules-{decentral.rank()}", "w") as file:
    decentral.shutdown()
    print(*sys.modules, file=file)
assert decentral.nn.WeightMatching and decentral.optim.Muon
"""


def load_on_two_ranks(script: str, folder: Path) -> set[str]:
    """Run a script that writes its modules to `modules-RANK`, and return those of both ranks."""
    job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": find_port()}
    variables = [os.environ | job | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(2)]
    with ExitStack() as stack:
        ranks = [subprocess.Popen([sys.executable, "-c", script], cwd=folder, env=each) for each in variables]
        for rank in ranks:
            stack.callback(rank.kill)
        assert [rank.wait(100) for rank in ranks] == [0, 0]
    return {name for file in folder.glob("modules-*") for name in file.read_text().split()}


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_the_ranks_of_an_experiment_load_no_survival(tmp_path: Path) -> None:
    train = run_as("train", "quickstart", "-s", "nodes=2", "-s", "rounds=4", "--out", "run")
    write = "import os\nprint(*sys.modules, file=open('modules-' + os.environ['RANK'], 'w'), flush=True)"
    loaded = load_on_two_ranks(train + write, tmp_path)
    assert "decentral.runtime.drivers.rank" in loaded
    assert not [name for name in loaded if inside_any(name, (*SURVIVAL, "decentral.runtime.launch.supervision"))]


@pytest.mark.processes
@pytest.mark.unforked
def test_a_script_with_dsgd_loads_the_core_alone(tmp_path: Path) -> None:
    loaded = load_on_two_ranks(SCRIPT, tmp_path)
    assert "decentral.algorithms.gossip.dsgd" in loaded
    assert {name for name in NOT_FOR_DSGD if inside(name, "decentral")} <= MODULES.keys()
    assert not [name for name in loaded if inside_any(name, NOT_FOR_DSGD)]


HOOK_SCRIPT = """
import sys, torch, decentral
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3200, 3125))
model.register_comm_hook(decentral.TreeState(TOPOLOGY), decentral.tree_hook)
model(torch.randn(2, 3200)).square().sum().backward()
with open(f"modules-{torch.distributed.get_rank()}", "w") as file:
    print(*sys.modules, file=file)
torch.distributed.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
@pytest.mark.parametrize(("topology", "needed"), [("complete", set()), ("ring", {"networkx"})])
def test_the_first_step_of_the_hook_waits_for_no_slow_import(tmp_path: Path, topology: str, needed: set[str]) -> None:
    """Together they take four times as long as torch does to average these 10 million gradients."""
    loaded = load_on_two_ranks(HOOK_SCRIPT.replace("TOPOLOGY", repr(topology)), tmp_path)
    assert "decentral.primitives.hops" in loaded
    assert loaded & {"numba", "scipy", "pydantic", "networkx"} == needed


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.unforked
def test_the_lowest_layers_load_no_torch() -> None:
    """The syntax trees see our own imports; this sees what those import in turn."""
    names = [name for name in MODULES if package_of(name) in TORCH_FREE and name not in FOR_PICKLES]
    loaded = loaded_by("".join(f"import {name}\n" for name in names))
    assert set(names) <= loaded
    assert not [name for name in loaded if inside(name, "torch")]
