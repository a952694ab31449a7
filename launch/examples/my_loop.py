# my_loop.py: python my_loop.py, or torchrun --master-port 29500 --nproc-per-node 4 my_loop.py
import torch
from sklearn.datasets import load_digits  # needs scikit-learn: pip install 'decentral[data]'
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import decentral


def measure_accuracy(model: nn.Module) -> float:
    with torch.no_grad():
        return (model(inputs[test]).argmax(1) == targets[test]).double().mean().item()


decentral.init()
rank, size = decentral.rank(), decentral.size()
images, digits = load_digits(return_X_y=True)
inputs, targets = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(digits)
test = slice(357)
train = slice(357 + rank, 357 + 1440 // size * size, size)  # a different, equally large subset per rank

model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
model, optimizer = decentral.wrap(model, optimizer, algorithm="my_method:ATC", topology="./my_graph.py")

torch.manual_seed(rank)
loader = DataLoader(TensorDataset(inputs[train], targets[train]), batch_size=32, shuffle=True, drop_last=True)
for _ in range(20):
    for batch, labels in loader:
        optimizer.zero_grad()
        cross_entropy(model(batch), labels).backward()
        optimizer.step()  # a local step, then averaging with the neighbors

own = measure_accuracy(model)
with decentral.evaluate_averaged(model):  # the mean of all nodes' models; all ranks must enter this block
    average = measure_accuracy(model)
print(f"rank {rank} of {size}: own {own:.1%}, average {average:.1%}", flush=True)
decentral.shutdown()
