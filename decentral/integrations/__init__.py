"""Gossip in place of DDP, in a user's own training loop and in the trainers of other packages. Begin with `loop/`.

loop/              `decentral.init` and `decentral.wrap`, on which everything else here builds
tree_hook.py       `decentral.tree_hook`, one line for a script that keeps torch's DDP
hsdp_hook.py       `decentral.register_hsdp_hook`, the same for a model under FSDP2's hybrid sharding
programs.py        `decentral.neighbors` and `decentral.run_program`, for computations without a model
accelerate.py      loops that use Hugging Face's accelerate
transformers.py    the Trainer of transformers
lightning.py       the Trainer of PyTorch Lightning
trainers/          parts of these three integrations
mistakes.py        the one line with which an error of the user ends a script
"""
