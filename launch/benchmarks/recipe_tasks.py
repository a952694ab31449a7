"""The tasks of `launch.benchmarks.recipes`, each with a recipe as one would write it for DDP.

The public programs of docs/results/recipes.md are not among them. They ran under torchrun with gloo and torch 2.13,
with and without `model.register_comm_hook(decentral.TreeState(), decentral.tree_hook)`; nanoGPT has
`TreeState("ring")`. The text is 2 million characters of Debian's dict-gcide without repeated spaces, the last tenth for
validation. The images are the first 4,096 training and 1,024 test images of Fashion-MNIST, one folder per class.

karpathy/nanoGPT at 3adf61e1, train.py, without a CUDA device or `device_ids`, at seeds 1337, 1437 and 1537. It reads
the text as shakespeare_char:

    config/train_shakespeare_char.py --backend=gloo --device=cpu --dtype=float32 --compile=False --n_layer=2 --n_head=2
    --n_embd=64 --block_size=32 --batch_size=8 --gradient_accumulation_steps=4 --dropout=0.0 --learning_rate=5e-3
    --min_lr=5e-4 --warmup_iters=30 --max_iters=300 --lr_decay_iters=300 --eval_interval=300 --eval_iters=100

karpathy/llama2.c at 350e04fe, train.py, with the same changes and gloo instead of NCCL. It reads the text as two shards
of ASCII codes, and the seed changes only the initial model:

    --device=cpu --dtype=float32 --compile=False --vocab_source=custom --vocab_size=128 --dim=64 --n_layers=2
    --n_heads=4 --n_kv_heads=2 --max_seq_len=32 --batch_size=4 --gradient_accumulation_steps=6 --learning_rate=5e-3
    --warmup_iters=25 --max_iters=250 --eval_interval=250 --eval_iters=100

pytorch/examples at 77f55b91, imagenet/main.py, at seeds 0, 1 and 2. DDP runs on the CPU, images are resized to 32
pixels without random crops, the learning rate decays after 2 epochs, and the validation loss is averaged over ranks:

    -a shufflenet_v2_x0_5 -j 0 --epochs 3 -b 32 --lr 0.02 --dist-url env:// --dist-backend gloo --no-accel --seed 0
"""

from dataclasses import dataclass, replace
from typing import Any

from launch.benchmarks.recipe_data import DISTILGPT2

Settings = dict[str, Any]
DATA = "launch.benchmarks.recipe_data"
MODELS = "launch.benchmarks.recipe_models"


@dataclass(frozen=True)
class Recipe:
    """An experiment without its method."""

    settings: Settings
    optimizer: Settings
    batch: int  # samples of all nodes in a step
    steps: int
    nodes: int = 8
    topology: str = "complete"
    seeds: int = 3
    warms_up: bool = True  # for a tenth of the steps, with a cosine to a tenth; otherwise a straight line to 0
    has_batch_norm: bool = False
    has_dropout: bool = False
    is_bf16: bool = False  # parameters, gradients and the optimizer's state

    def scale_lr(self, factor: float) -> "Recipe":
        return replace(self, optimizer=self.optimizer | {"lr": self.optimizer["lr"] * factor})

    def build_experiment(self, seed: int, length: float = 1.0) -> Settings:
        """Return the keys of a run that has `length` times the steps, and its whole schedule within them."""
        steps = round(self.steps * length)
        schedule = {"name": "cosine", "warmup": steps // 10, "final": 0.1} if self.warms_up else {"name": "linear"}
        return self.settings | {
            "nodes": self.nodes,
            "topology": self.topology,
            "seeds": [seed],
            "rounds": steps,
            "evaluate_every": steps,
            "diagnostics": [],
            "batch_size": self.batch // self.nodes,
            "optimizer": self.optimizer | {"schedule": schedule},
        }


CLIPPING = {"max_grad_norm": 1.0}
CHARACTERS = CLIPPING | {"data": {"name": "gcide", "context": 32}}
SMALL_GPT = CHARACTERS | {"model": {"name": "gpt", "width": 32, "heads": 2, "layers": 1}}
GPT = CHARACTERS | {"model": f"{MODELS}:CharacterGPT"}
PIECES = CLIPPING | {"data": f"{DATA}:load_pieces"}
WIDE, WIDER = (PIECES | {"model": {"name": f"{MODELS}:WideGPT", "width": width}} for width in (256, 512))

IMAGES = {"data": {"name": "fashion-mnist", "size": 14}}
SMALL_CNN = IMAGES | {"model": f"{MODELS}:build_batch_norm_cnn"}
DIRICHLET_CNN = SMALL_CNN | {"partition": {"name": "dirichlet", "alpha": 0.1}}
CNN = IMAGES | {"model": f"{MODELS}:build_group_norm_cnn"}
SORTED_CNN = CNN | {"partition": {"name": "shards", "per_node": 1}}

BAGS = {"data": f"{DATA}:load_bags_of_words"}
RAW_TABLE = {"data": f"{DATA}:load_raw_table", "model": {"name": "mlp", "hidden": [1024]}}
RAW_TABLE |= {"test_may_have": ["training-samples"]}

MINILM = CLIPPING | {"data": f"{DATA}:load_definitions", "model": f"{MODELS}:ShortMiniLM"}
TOKENS = CLIPPING | {"data": f"{DATA}:load_tokens"}
FEW_TOKENS = CLIPPING | {"data": {"name": f"{DATA}:load_tokens", "renumbered": True}}
TWO_LAYERS = FEW_TOKENS | {"model": {"name": f"{MODELS}:ShortDistilGPT2", "layers": 2}}
ATTENTION_ADAPTERS = FEW_TOKENS | {"model": {"name": f"{MODELS}:ShortDistilGPT2", "layers": 6, "lora": True}}
ALL_ADAPTERS = TOKENS | {"model": {"name": DISTILGPT2, "lora": {}}}

ADAMW = {"name": "adamw", "betas": [0.9, 0.95], "weight_decay": 0.1}
FINE_TUNING = {"name": "adamw", "weight_decay": 0.0, "fused": True}
SGD = {"name": "sgd", "momentum": 0.9, "weight_decay": 0.0005}
NESTEROV = SGD | {"nesterov": True}

RECIPES = {
    "adamw": Recipe(SMALL_GPT, ADAMW | {"lr": 0.045}, 64, 200),
    "muon": Recipe(SMALL_GPT, ADAMW | {"name": "muon", "lr": 0.0675}, 64, 200),
    "clipped": Recipe(SMALL_GPT | {"max_grad_norm": 0.25}, {"name": "sgd", "lr": 6.75}, 64, 200),
    "large-batch": Recipe(SMALL_GPT, ADAMW | {"lr": 0.03}, 2000, 100),
    "gpt-adamw": Recipe(GPT, ADAMW | {"lr": 0.01}, 32, 300),
    "gpt-muon": Recipe(GPT, ADAMW | {"name": f"{MODELS}.HiddenMuon", "lr": 0.01}, 32, 300),
    "gpt-soap": Recipe(GPT, {"name": "pytorch_optimizer.SOAP", "lr": 0.01, "weight_decay": 0.1}, 32, 300),
    "gpt-lion": Recipe(GPT, {"name": "pytorch_optimizer.Lion", "lr": 0.002, "weight_decay": 0.3}, 32, 300),
    "gpt-adafactor": Recipe(GPT, {"name": "torch.optim.Adafactor", "lr": 0.03}, 32, 300),
    "gpt-large-batch": Recipe(GPT, ADAMW | {"lr": 0.01}, 512, 100),
    "sgd": Recipe(SMALL_CNN, NESTEROV | {"lr": 0.15}, 256, 200, has_batch_norm=True),
    "skewed": Recipe(DIRICHLET_CNN, NESTEROV | {"lr": 0.3375}, 256, 200, has_batch_norm=True),
    "cnn-sgd": Recipe(CNN, SGD | {"lr": 0.02}, 64, 300),
    "sorted-sgd": Recipe(SORTED_CNN, SGD | {"lr": 0.02}, 64, 300),
    "sorted-adamw": Recipe(SORTED_CNN, ADAMW | {"lr": 0.003}, 64, 300),
    "words": Recipe(BAGS | {"model": f"{MODELS}:BagClassifier"}, {"name": "adam", "lr": 0.01}, 64, 300),
    "embedding": Recipe(BAGS | {"model": f"{MODELS}:NarrowEmbedding"}, {"name": "adam", "lr": 0.03}, 64, 300),
    "raw-table": Recipe(RAW_TABLE, {"name": "adam", "lr": 0.03}, 128, 400, warms_up=False),
    "minilm": Recipe(MINILM, FINE_TUNING | {"lr": 0.0003}, 32, 100, warms_up=False),
    "two-layers": Recipe(TWO_LAYERS, FINE_TUNING | {"lr": 0.0005}, 8, 60, warms_up=False),
    "lora": Recipe(ATTENTION_ADAPTERS, ADAMW | {"lr": 0.005}, 8, 30),
    "distilgpt2": Recipe(ALL_ADAPTERS, ADAMW | {"lr": 0.0075}, 8, 30, has_dropout=True),
}
RECIPES |= {f"{name}-ring": replace(RECIPES[name], nodes=32, topology="ring") for name in ("adamw", "sgd")}
RECIPES["full-bf16"] = Recipe(
    TOKENS | {"model": DISTILGPT2}, FINE_TUNING | {"lr": 0.0005}, 4, 20, nodes=4, seeds=1, warms_up=False, is_bf16=True
)
WIDE_RECIPES = {
    "wide": Recipe(WIDE, ADAMW | {"lr": 0.002}, 32, 400),
    "wider": Recipe(WIDER, ADAMW | {"lr": 0.0014}, 32, 400, nodes=4, seeds=1),
    "wide-long": Recipe(WIDE, ADAMW | {"lr": 0.002}, 32, 4000, nodes=4, seeds=1),
}
"""For methods below one bit. They run only if they are named."""
ALL_RECIPES = RECIPES | WIDE_RECIPES
