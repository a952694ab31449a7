"""Turns the arguments of `decentral.wrap` into a plan, or refuses them. Begin with `plans.py`.

plans.py                 the plan of a wrapped model, from which its rounds are built
settings.py              builds the algorithm, the topology and the transport from the user's arguments
overrides.py             environment variables that replace a script's arguments
trials.py                short simulations that check a method before training
needed_samples.py        the error for methods that need more than gradients
data_parallel.py         refuses DDP and FSDP where they would average or divide across nodes
rank_agreement.py        compares the arguments between ranks
script_identity.py       compares the script and its command line between ranks
method_description.py    the text that names a method, and its comparison with the text of a saved state
"""
