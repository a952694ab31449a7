"""The user's optimizer, closures and schedulers, as a method steps them. Begin with `user_optimizer.py`."""
