"""Load and save the pretrained models and tokenizers of Hugging Face's transformers.

An experiment gives such a model by its name on the hub or by a folder. If it asks for LoRA, the package peft adds the
adapters. Both packages are optional, and are imported only when they are needed.
"""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from torch import nn

from decentral import config
from decentral.config.user_code import describe_error
from decentral.data.data_files import resolve_path
from decentral.data.dataset import Data
from decentral.data.text_files import Tokenizer
from decentral.errors import ConfigError, MissingEnvironmentError


def load_pretrained(section: config.Pretrained, *, folder: Path, data: Data, **_: Any) -> nn.Module:
    """Load a pretrained model in training mode, with a head that fits the targets of the data.

    If the targets have a class at each position, the result is a causal language model. Otherwise it is a model for
    images or sequences with a new head.

    Raises:
        ConfigError: the model does not exist, has no fitting head, or lacks the layers that `lora` names.
        MissingEnvironmentError: transformers or peft is missing.
    """
    predicts_tokens = data.classes is not None and len(data.train_targets.shape) == 2
    if predicts_tokens:
        kind = "CausalLM"
    elif len(data.sample_shape) == 3:
        kind = "ImageClassification"
    else:
        kind = "SequenceClassification"
    names = [*data.class_names] if data.class_names else [*map(str, range(data.outputs))]
    head = {} if predicts_tokens else {"id2label": dict(enumerate(names)), "ignore_mismatched_sizes": True}
    with _load(section, folder) as (transformers, source):
        model = getattr(transformers, f"AutoModelFor{kind}").from_pretrained(source, **head)
    if predicts_tokens:
        _check_language_model(section, model, data, transformers)
    if kind == "SequenceClassification" and model.config.pad_token_id is None:
        # A decoder finds the end of a sequence by the padding token.
        model.config.pad_token_id = getattr(model.config, "eos_token_id", None)
    model.register_forward_pre_hook(_leave_out_cache, with_kwargs=True)
    trained: nn.Module = model if section.lora is None else _add_adapters(section, model, kind)
    return trained.train()


def _check_language_model(section: config.Pretrained, model: Any, data: Data, transformers: Any) -> None:
    """Raise ConfigError unless the model is causal, and takes sequences as long as the samples."""
    if type(model.config) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not model.config.is_decoder:
        raise ConfigError(
            f"{section.name} attends to the whole text, including the next token; required: a causal language model, "
            "such as distilbert/distilgpt2, or data with one class for each sample",
            section.path,
        )
    max_tokens = getattr(model.config, "max_position_embeddings", None)
    if max_tokens and data.train_targets.shape[1] > max_tokens:
        found = f"found samples of {data.train_targets.shape[1]} tokens"
        raise ConfigError(f"{found}; {section.name} takes up to {max_tokens}: lower the data's context", section.path)


def _leave_out_cache(model: Any, positional: Any, named: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Turn off the cache of keys and values for one call of the model; this is a forward pre-hook.

    Only generation needs the cache. The model's configuration is not changed, so a saved model still uses the cache.
    """
    if hasattr(model.config, "use_cache"):
        return positional, named | {"use_cache": False}
    return positional, named


def _add_adapters(section: config.Pretrained, model: Any, kind: str) -> Any:
    """Return the model with LoRA adapters. A new head is trained in full, beside the adapters."""
    assert section.lora is not None
    peft = _import("peft")
    lora = section.lora
    head = [name for name, part in model.named_children() if part is not model.base_model and [*part.parameters()]]
    options = {"r": lora.rank, "lora_alpha": lora.alpha, "target_modules": lora.modules or "all-linear"}
    if kind != "CausalLM":
        options |= {"modules_to_save": head}
    try:
        with warnings.catch_warnings(action="ignore"):  # peft warns when it adjusts itself to the layers of GPT-2
            return peft.get_peft_model(model, peft.LoraConfig(**options))
    except ValueError as error:
        layers = dict.fromkeys(name.rpartition(".")[2] for name, part in model.named_modules() if _is_matrix(part))
        found = f"found {lora.modules}; {section.name} has the layers {', '.join(layers)}"
        raise ConfigError(found, (*section.path, "lora", "modules")) from error


def _is_matrix(layer: nn.Module) -> bool:
    """Whether a layer itself, apart from its children, has a parameter with two or more dimensions."""
    return any(parameter.ndim > 1 for parameter in layer.parameters(recurse=False))


def load_tokenizer(section: config.Pretrained, folder: Path) -> Tokenizer:
    """Load the tokenizer of a pretrained model; raises as `load_pretrained` does.

    The tokenizer ends each text with the model's end-of-sequence token, if the model has such a token.
    """
    with _load(section, folder) as (transformers, source):
        tokenizer = transformers.AutoTokenizer.from_pretrained(source)
        size = transformers.AutoConfig.from_pretrained(source).get_text_config().vocab_size
    end = [] if tokenizer.eos_token_id is None else [tokenizer.eos_token_id]

    def encode(text: str) -> list[int]:
        tokens = tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]
        if not tokens:
            raise ConfigError(f"{section.name} has no tokenizer that reads the text; save one beside it", section.path)
        return [*tokens, *end]

    return Tokenizer(encode, size)


def save_pretrained(section: config.Pretrained, model: Any, folder: Path, output: Path) -> None:
    """Write a model to the folder `output`, from which `from_pretrained` of transformers can load it.

    Adapters are merged into the weights, and a model of text gets its tokenizer too. `folder` is the experiment's
    folder, against which a relative path in `section` is resolved.
    """
    with _load(section, folder) as (transformers, source):
        merged = model if section.lora is None else model.merge_and_unload()
        merged.save_pretrained(output)
        if model.main_input_name == "input_ids":
            transformers.AutoTokenizer.from_pretrained(source).save_pretrained(output)


@contextmanager
def _load(section: config.Pretrained, folder: Path) -> Iterator[tuple[Any, str]]:
    """Yield the module `transformers`, and the model's name or folder to pass to `from_pretrained`.

    Within the context, transformers draws no progress bars, and an OSError or ValueError becomes a ConfigError.
    """
    transformers = _import("transformers")
    path = resolve_path(folder, section.name)
    if section.name.startswith((".", "/", "~")) and not (path / "config.json").is_file():
        raise ConfigError(f"{path}: found no config.json; required: a folder that save_pretrained wrote", section.path)
    bars = transformers.utils.logging
    had_bars = bars.is_progress_bar_enabled()
    bars.disable_progress_bar()
    try:
        yield transformers, str(path) if (path / "config.json").is_file() else section.name
    except (OSError, ValueError) as error:
        advice = "check the name and the connection, or give the folder of a model that fits the targets"
        raise ConfigError(
            f"cannot use {section.name}: {describe_error(error)[:200]}; {advice}", section.path
        ) from error
    finally:
        if had_bars:
            bars.enable_progress_bar()


def _import(package: str) -> Any:
    """Import an optional package, or raise MissingEnvironmentError with the command that installs it."""
    try:
        return import_module(package)
    except ModuleNotFoundError as error:
        advice = 'install it: pip install "decentral[transformers]"'
        raise MissingEnvironmentError(f"a pretrained model needs {error.name}; {advice}") from error
