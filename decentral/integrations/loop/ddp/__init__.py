"""The same loop under torch's DDP, or without messages. Begin with `plain_rounds.py`."""
