"""Jobs of real processes: what the commands `train` and `speedup` and the functions of those names both call."""
