"""Experiments with text, samples that are mappings, and tiny random models of real architectures."""

import gzip
import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import decentral
from decentral.data.text import load_pydoc_topics
from decentral.errors import ConfigError
from decentral.experiment.tasks.objective import flat_parameters
from decentral.experiment.tasks.task import Task, build_task
from tests.cli.conftest import Command
from tests.cli.conftest import decentral as command  # noqa: F401
from tests.experiment.notices import TARGETS, ignore

pytestmark = ignore(TARGETS)

PROSE = load_pydoc_topics()["assignment"][:4000]
SETTINGS = {"nodes": 2, "rounds": 12, "evaluate_every": 6, "batch_size": 4, "algorithm": "dsgd", "topology": "ring"}
SETTINGS |= {"optimizer": {"name": "adamw", "lr": 0.02}, "diagnostics": [], "data": "./corpus.txt", "model": "gru"}
SETTINGS |= {"test_may_have": ["training-samples"]}  # the few samples of `load_masked` serve as both
TOKENS = (torch.randint(30, (40, 1), generator=torch.Generator().manual_seed(0)) + torch.arange(9)) % 30


@pytest.fixture(autouse=True)
def _corpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("corpus.txt").write_text(PROSE, encoding="utf-8")


def save_tiny_model(architecture: str) -> str:
    import transformers
    from tokenizers import ByteLevelBPETokenizer

    (pieces := ByteLevelBPETokenizer()).train_from_iterator([PROSE], 300, special_tokens=["end"], show_progress=False)
    transformers.PreTrainedTokenizerFast(tokenizer_object=pieces._tokenizer, eos_token="end").save_pretrained("tiny")
    sizes = {"vocab_size": 310, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"max_position_embeddings": 64, "bos_token_id": 0, "eos_token_id": 0}
    sizes |= {"llama": {"intermediate_size": 16}, "distilbert": {"hidden_dim": 16}}.get(architecture, {})
    torch.manual_seed(0)
    kind = transformers.AutoModel if architecture == "distilbert" else transformers.AutoModelForCausalLM
    kind.from_config(transformers.AutoConfig.for_model(architecture, **sizes)).save_pretrained("tiny")
    return "./tiny"


def build(**settings: Any) -> Task:
    return build_task(decentral.load(SETTINGS | settings).experiment, 0)


def read_windows(task: Task, inputs: Any) -> list[str]:
    names = [" " if name == "space" else name.encode().decode("unicode_escape") for name in task.data.class_names]
    return ["".join(names[number] for number in row) for row in inputs.tolist()]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_prose_is_cut_into_windows_whose_targets_are_the_next_characters(encoding: str) -> None:
    text = "".join(f"{number:02},a;\tb\n" for number in range(41))
    Path("corpus.txt").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    task = build(data={"name": "corpus.txt", "context": 8, "test_fraction": 0.25})
    assert read_windows(task, task.data.test_inputs) == text.splitlines(keepends=True)[3::4]
    assert read_windows(task, task.data.train_targets)[:2] == [text[1:9], text[9:17]]
    assert len(task.data.train_inputs) == 30


def test_the_files_of_a_folder_are_origins() -> None:
    Path("books/more").mkdir(parents=True)
    Path("books/a.md").write_text("a" * 640)
    Path("books/more/b.TXT.gz").write_bytes(gzip.compress(b"b" * 641))
    Path("books/cover.png").touch()
    task = build(data="./books", partition="natural")
    assert sorted(task.data.train_inputs[shard].unique().tolist() for shard in task.shards) == [[0], [1]]


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        (
            {"data": {"name": "corpus.txt", "context": 3000}},
            "found 4000 tokens in corpus.txt; required: more than twice",
        ),
        ({"data": {"name": "corpus.txt", "label": "y"}}, "found label for a text"),
        ({"data": "missing.txt"}, "missing.txt"),
        ({"model": "./nowhere"}, "found no config.json; required: a folder that save_pretrained wrote"),
        ({"target": 20}, r"write metric: \{name: perplexity, target: 20\}"),
        ({"metric": {"name": "loss", "base": 2}}, "loss takes only target"),
        ({"data": f"{__name__}:load_masked"}, "found samples with input_ids, attention_mask, and model gru takes one"),
        ({"data": {"name": f"{__name__}:load_masked", "is_ragged": True}}, "pad all to one length"),
    ],
)
def test_what_cannot_work_is_refused(settings: dict[str, Any], told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        build(**settings)


def test_a_perplexity_is_a_target_and_goes_to_tensorboard_also_after_a_resume() -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    settings = SETTINGS | {"metric": {"name": "perplexity", "target": 40}, "checkpoint": {"every": 6}}
    settings |= {"model": {"name": "gru", "width": 8}, "data": {"name": "corpus.txt", "context": 16}}
    decentral.simulate(settings, out="run", rounds=6)
    rows = decentral.simulate(settings, resume="run", tensorboard=True).evaluations
    assert [row.metric for row in rows] == pytest.approx([math.exp(row.test_loss) for row in rows])
    assert rows[0].metric > 40 > rows[-1].metric
    assert json.loads(Path("run/comparison.json").read_text())["metric"] == {"name": "perplexity", "better": "lower"}
    events = EventAccumulator("run/tensorboard").Reload().Scalars("test/perplexity")
    assert [each.step for each in events] == [0, 6, 12]
    assert [each.value for each in events] == pytest.approx([row.metric for row in rows])


def test_gradients_are_clipped_as_torch_clips_them() -> None:
    task = build(max_grad_norm=0.01)
    module, (inputs, targets) = task.build_module(), task.build_batches(0).next()
    task.data.loss(module(inputs), targets).backward()
    assert torch.nn.utils.clip_grad_norm_(module.parameters(), 0.01) > 0.1
    expected = torch.cat([parameter.grad.flatten() for parameter in module.parameters()])
    torch.testing.assert_close(task.build_objective(0).gradient(flat_parameters(module)).gradient, expected)


def load_next_tokens() -> tuple[torch.Tensor, ...]:
    return TOKENS[:30, :-1], TOKENS[:30, 1:], TOKENS[30:, :-1], TOKENS[30:, 1:]


class Samples(torch.utils.data.Dataset):
    def __init__(self, samples: list[dict[str, Any]]) -> None:
        self.samples = samples

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> dict[str, Any]:
        return self.samples[index]


def load_masked(is_causal: bool = False, is_ragged: bool = False) -> tuple[Samples, Samples]:
    samples = [
        {"input_ids": row[: 9 - is_ragged * number % 2], "attention_mask": [1] * 8 + [0], "text": "unused"}
        | {"labels": row if is_causal else int(row[0] > 14)}
        for number, row in enumerate(TOKENS.tolist())
    ]
    return Samples(samples), Samples(samples)


class TakesMapping(torch.nn.Embedding):
    def __init__(self) -> None:
        super().__init__(30, 32)

    def forward(self, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        assert batch["attention_mask"].tolist()[0] == [1] * 8 + [0]
        return super().forward(batch["input_ids"])


def test_a_class_for_each_position_is_learned() -> None:
    assert decentral.simulate(SETTINGS, data=f"{__name__}:load_next_tokens").evaluations[-1].accuracy > 0.9


def test_labels_that_repeat_the_tokens_are_shifted_and_masked() -> None:
    task = build(data={"name": f"{__name__}:load_masked", "is_causal": True}, model=f"{__name__}:TakesMapping")
    assert task.data.test_targets[0].tolist() == [*TOKENS[0, 1:8].tolist(), -100, -100]
    assert task.data.classes == 32


@pytest.mark.parametrize(
    ("architecture", "lora"),
    [("gpt2", {"rank": 2}), *(pytest.param(*each, marks=pytest.mark.long) for each in (("gpt2", None), ("llama", {})))],
)
def test_a_language_model_learns_and_is_exported(architecture: str, lora: Any, command: Command) -> None:  # noqa: F811
    from transformers import AutoModelForCausalLM, AutoTokenizer

    settings = SETTINGS | {"model": {"name": save_tiny_model(architecture), "lora": lora}, "max_grad_norm": 1}
    first, *_, last = decentral.simulate(settings, out="run").evaluations
    assert last.test_loss < first.test_loss - 0.03
    assert command("export", "run").code == 0
    task, model = build(**settings), AutoModelForCausalLM.from_pretrained("model")
    assert (task.parameter_count < 2000) == (lora is not None)
    inputs, targets = task.data.test_inputs, task.data.test_targets
    assert task.data.loss(model(inputs), targets).item() == pytest.approx(last.test_loss, abs=1e-4)
    assert AutoTokenizer.from_pretrained("model").decode(inputs[0][:20]) in PROSE
    assert command("export", "run", "-o", "raw.safetensors").code == 0
    assert any("lora" in name for name in load_file("raw.safetensors")) == (lora is not None)
    assert command("export", "run", "-o", "run").code == command("export", "run", "-o", "tiny").code == 2


@pytest.mark.parametrize("lora", [{}, pytest.param(None, marks=pytest.mark.long)])
def test_an_encoder_gets_a_head_for_samples_that_are_mappings(lora: Any, command: Command) -> None:  # noqa: F811
    from transformers import AutoModelForSequenceClassification

    model = {"name": save_tiny_model("distilbert"), "lora": lora}
    last = decentral.simulate(SETTINGS, model=model, data=f"{__name__}:load_masked", rounds=30, out="run").evaluations[
        -1
    ]
    assert last.accuracy > 0.7
    assert command("export", "run", "-o", "classifier").code == 0
    logits = AutoModelForSequenceClassification.from_pretrained("classifier")(TOKENS[:, :8]).logits
    assert (logits.argmax(1) == (TOKENS[:, 0] > 14)).float().mean() == pytest.approx(last.accuracy)


@pytest.mark.parametrize("architecture", ["bert", pytest.param("distilbert", marks=pytest.mark.long)])
def test_an_encoder_is_refused_as_a_language_model(architecture: str) -> None:
    """DistilBERT has no causal head; to say so, transformers imports the configurations of all that have one."""
    told = {"bert": "attends to the whole text", "distilbert": r"cannot use \./tiny"}
    with pytest.raises(ConfigError, match=told[architecture]):
        build(model=save_tiny_model(architecture))


def test_a_folder_that_transformers_cannot_load_is_refused() -> None:
    Path("torn").mkdir()
    Path("torn/config.json").write_text("{")
    with pytest.raises(ConfigError, match=r"cannot use \./torn"):
        build(model="./torn", data=f"{__name__}:load_masked")


@pytest.mark.long
def test_settings_that_do_not_fit_a_pretrained_model_are_refused() -> None:
    name = save_tiny_model("gpt2")
    with pytest.raises(ConfigError, match=r"found \['q_proj'\]; ./tiny has the layers wte, wpe, c_attn"):
        build(model={"name": name, "lora": {"modules": ["q_proj"]}})
    with pytest.raises(ConfigError, match=r"found samples of 65 tokens; ./tiny takes up to 64"):
        build(model=name, data={"name": "corpus.txt", "context": 65})
    with pytest.raises(ConfigError, match="has its own tokenizer"):
        build(model=name, data="pydoc-topics")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("algorithm", ["dsgd", "ddp"])
def test_real_processes_train_adapters_with_clipping(algorithm: str) -> None:
    settings = SETTINGS | {"model": {"name": save_tiny_model("llama"), "lora": {}}, "max_grad_norm": 0.1}
    first, *_, last = decentral.train(settings, algorithm=algorithm, tensorboard=True, out="run").evaluations
    assert last.test_loss < first.test_loss - 0.03
    assert len([*Path("run/tensorboard").iterdir()]) == 1
    if algorithm == "dsgd":
        assert last.test_loss == decentral.simulate(settings).evaluations[-1].test_loss
