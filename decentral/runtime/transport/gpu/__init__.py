"""What transfers need if the model is on an accelerator: streams, page-locked memory and deadlines."""
