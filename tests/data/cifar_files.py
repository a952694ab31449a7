"""Write small files in CIFAR's binary format."""

import numpy as np

NAMES = ["airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck"]


def records(count, seed=0):
    """Records of the binary version: a label and the pixels."""
    found = np.random.default_rng(seed).integers(256, size=(count, 3073), dtype=np.uint8)
    found[:, 0] %= 10
    return found


BATCHES = {**{f"data_batch_{number}": records(3, number) for number in range(1, 6)}, "test_batch": records(2, 9)}


def write_binary(folder):
    folder.mkdir(parents=True, exist_ok=True)
    for name, batch in BATCHES.items():
        (folder / f"{name}.bin").write_bytes(batch.tobytes())
    (folder / "batches.meta.txt").write_text("\n".join(NAMES) + "\n\n")
