"""What the watcher infers about a script."""
