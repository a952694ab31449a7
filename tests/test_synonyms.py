"""Suggestions know the literature's names, and each is a name that experiments accept, with the options it gives."""

from collections.abc import Iterator

import pytest

from decentral.config import Experiment
from decentral.config.faults import _SchemaEntry
from decentral.config.registry import METHODS
from decentral.errors import suggest_name
from decentral.synonyms import MISSING, OPTIMIZERS, SHORT_OPTIMIZERS, SYNONYMS, simplify_name
from decentral.topology.gallery import list_names
from tests.support.combinations import for_each

METHOD_NAMES = [name for name in METHODS if name != "consensus-control"]


def collect_names(entry: _SchemaEntry, depth: int = 6) -> Iterator[str]:
    """Yield all keys and names of an experiment file."""
    yield from (entry.choices, entry.fields)[not entry.choices]
    if depth:
        for alternative in entry.alternatives:
            yield from collect_names(alternative, 0)
        for key in [*entry.members, *entry.fields]:
            yield from collect_names(entry.child(key), depth - 1)


@pytest.fixture(scope="module")
def names_of_files() -> set[str]:
    return {*collect_names(_SchemaEntry.of(Experiment))}


def test_each_suggestion_is_a_name_of_an_experiment_file(names_of_files: set[str]) -> None:
    known = {*names_of_files, *list_names(), *OPTIMIZERS}
    assert {meaning.partition(" ")[0] for meaning in SYNONYMS} - known == set()
    assert len(SYNONYMS) > 100


@for_each(meaning=[each for each in SYNONYMS if " with " in each])
def test_each_option_of_a_suggestion_exists(meaning: str) -> None:
    from decentral.config.loading import validate_sections
    from decentral.config.strict_yaml import parse_yaml

    name, _, text = meaning.partition(" with ")
    options = parse_yaml(f"{{{text.replace(' and ', ', ')}}}")[0]
    if name == "optimizer":
        validate_sections(optimizer=options)
    elif name == "qsgd":
        validate_sections(algorithm={"name": "dqsgd", "compression": {"name": name, **options}})
    elif name in METHODS:
        validate_sections(algorithm={"name": name, **options})
    else:
        validate_sections(topology={"name": name, **options})


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        *[(name, "dsgd") for name in ("D-PSGD", "d-psgd", "D-SGD", "D_SGD", "dsdg", "sgd", "DSGDm-N")],
        *[("SGP", "sgp"), ("AD-PSGD", "ad-psgd"), ("LocalSGD", "fedavg"), ("CHOCO-SGD", "choco"), ("D²", "d2")],
        *[("DeepSqueeze", "deepsqueeze"), ("QG-DSGDm", "qg-dsgdm"), ("Gradient Tracking", "gradient-tracking")],
    ],
)
def test_methods_are_known_by_their_names_in_papers(name: str, meant: str) -> None:
    assert suggest_name(name, METHODS) == f"; did you mean {meant!r}?"


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        *[(name, "erdos_renyi") for name in ("Erdős-Rényi", "erdos-renyi", "ErdosRenyi", "G(n,p)")],
        *[
            ("Ring", "ring"),
            ("ring graph", "ring"),
            ("1-peer exponential", "one_peer_exponential"),
            ("fully-connected", "complete"),
        ],
    ],
)
def test_graphs_are_known_by_their_names_in_papers(name: str, meant: str) -> None:
    assert suggest_name(name, list_names()) == f"; did you mean {meant!r}?"


def test_a_name_may_mean_a_method_or_a_compressor() -> None:
    assert suggest_name("signSGD", METHODS) == "; did you mean 'ef14' with compression: sign?"
    assert suggest_name("signSGD", ["sign", "qsgd"]) == "; did you mean 'sign'?"


@pytest.mark.parametrize("known", [METHODS, list_names(), OPTIMIZERS])
def test_case_and_punctuation_never_lead_to_another_name(known: list[str]) -> None:
    for name in known:
        for variant in (name.upper(), name.replace("-", "_"), name.replace("_", "-"), simplify_name(name)):
            assert suggest_name(variant, known) == f"; did you mean {name!r}?"


def test_a_name_unlike_all_gets_the_list() -> None:
    assert suggest_name("zzz", ["b", "a"]) == "; known: a, b"
    assert suggest_name("zzz", []) == ""


RULES = ["mean", "median", "trimmed-mean", "geometric-median", "krum", "multi-krum", "clipping", "nearest-neighbors"]


def test_what_is_missing_is_missing_and_its_nearest_exists(names_of_files: set[str]) -> None:
    known = {*names_of_files, *OPTIMIZERS}
    assert MISSING.keys() <= known
    for nearest, names in MISSING.items():
        kind = next((kind for kind in (METHODS, OPTIMIZERS, RULES) if nearest in kind), [nearest])
        for name in names:
            expected = f"; decentral does not have {name}; the closest alternative is {nearest!r}"
            assert suggest_name(name.lower(), kind) == expected


def test_a_hint_does_not_lead_to_a_similar_name_of_another_meaning() -> None:
    """By their letters, `median` is close to `mean`, which has no defense, and `fedprox` to `fedfix`."""
    for name in ("fedprox", "fedadam", "fedyogi", "fednova", "feddyn", "fedavgm"):
        assert "decentral does not have Fed" in suggest_name(name, METHODS)
    for name in ("fedbabu", "fedexp", "d-admm", "gossipgrad", "swarm-sgd"):
        assert suggest_name(name, METHODS).startswith("; known: "), name
    assert suggest_name("median", ["mean", "krum"]) == "; known: krum, mean"
    assert suggest_name("lion", SHORT_OPTIMIZERS).endswith("the closest alternative is 'rotational-lion'")
    assert suggest_name("median", METHODS) == "; did you mean 'robust' with of: dsgd and aggregation: median?"


def test_typos_and_beginnings_are_recognized() -> None:
    for typed, meant in {"medain": "median", "trimed-maen": "trimmed-mean", "clip": "clipping"}.items():
        assert suggest_name(typed, RULES) == f"; did you mean {meant!r}?"
    assert suggest_name("eval_every", ["evaluate_every"], loosely=True) == "; did you mean 'evaluate_every'?"
