"""Parts of the integrations with transformers, Lightning and accelerate; begin with those, in the folder above.

merged_model.py    the average of all nodes, which trainers evaluate and save
node_state.py      each node's own file in a trainer's checkpoint
prepared_models.py models that accelerate has prepared, and that ranks would train alone
shuffles.py        batches for each rank, without barrier the other ranks
strategies.py      what the two strategies for Lightning share
lightning_progress.py  where a restarted rank of Lightning goes on
sharding.py        FSDP2 within a node
whole_states.py    state dicts with whole tensors for a model with shards
job_steps.py       the Trainer of transformers, where ranks have their own pace or may die
job_events.py      its callbacks there, and its checkpoint at SIGTERM
own_pace.py        connects these two to the Trainer's methods
token_count.py     the tokens of all ranks, by which that Trainer divides its loss
trl_trainers.py    the trainers of trl that cannot be wrapped
"""
