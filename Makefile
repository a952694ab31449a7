# Two commands do all the set-up on a fresh machine with Python 3.11+:  make run   and   make test
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
export OMP_NUM_THREADS := 1
export PYTHONDONTWRITEBYTECODE := # or each process of the tests would compile all modules again

.PHONY: run test test-quick test-long test-release test-extras test-conda test-lowest test-newest install-newest
.PHONY: test-gpu test-gpu-stand-in docs lint bench clean

run: $(VENV)/compiled
	@echo "Six nodes train on two sites, joined by one emulated link that takes 60 steps"
	@echo "to send the model. Each of nine methods trains for 8.8 s on real processes,"
	@echo "and then at up to nine seeds in virtual time. The second table compares the two."
	@$(BIN)/decentral speedup two_sites

test: $(VENV)/tests-compiled
	$(MAKE) --no-print-directory -j 2 lint test-quick

test-quick: $(VENV)/tests-compiled
	$(BIN)/pytest -n 2 --dist worksteal --durations 10

# Compiles once what each worker and rank would compile for itself. pytest reports its errors afterwards.
$(VENV)/tests-compiled: $(VENV)/installed
	$(BIN)/pytest --collect-only > /dev/null & $(BIN)/python -m tests.support.warm_up && wait
	touch $@

# Slower tests, and combinations of parameters, that `make test` leaves out; all, or those in FOLDER.
# Jobs on hosts mostly wait, so there are more workers than cores.
test-long: $(VENV)/installed
	PATH="$(abspath $(BIN)):$$PATH" pytest -n 4 --dist worksteal -m long $(FOLDER)

# Before a release, after `make test`: all extras, the long tests, and a new user's start under conda's Python.
RELEASE := .venv-release
EXTRAS_TESTS := tests/primitives/test_equality.py tests/compression/test_kernels.py tests/primitives/test_tree_kernels.py tests/compression/test_kernel_compilation.py tests/docs/test_api_examples.py tests/integrations/trainers tests/algorithms/private/test_other_packages.py tests/integrations/loop/test_models_and_optimizers.py
# It takes 18 GiB, so no other test runs beside it.
LARGE_TEST := tests/runtime/transport/test_large_frames.py
test-release:
	$(MAKE) --no-print-directory -j 2 test-extras test-conda
	PATH="$(abspath $(RELEASE))/bin:$$PATH" pytest -n 4 --dist worksteal -m long -rfEs $(addprefix --ignore=,$(EXTRAS_TESTS) $(LARGE_TEST))
	$(RELEASE)/bin/pytest -m long -rfEs $(LARGE_TEST)

# Triton's kernels and the trainers, in one process: Triton's interpreter must be chosen before its import.
# dp-accounting asks for an older attrs than the other packages, and works with theirs.
test-extras: $(RELEASE)/installed
	$(RELEASE)/bin/pip install --quiet --disable-pip-version-check --no-deps 'dp-accounting>=0.6' absl-py dm-tree wrapt
	$(RELEASE)/bin/pytest -m '' --no-skips $(EXTRAS_TESTS)

CONDA ?= $(shell command -v micromamba || command -v mamba || command -v conda || true)
CONDA_CREATE = $(CONDA) create --yes --quiet --override-channels --channel conda-forge
CONDA_PYTHON ?= 3.11
test-conda:
	@test -n "$(CONDA)" || { echo "found no micromamba, mamba or conda; install one, or name it: make CONDA=PATH $@"; exit 2; }
	set -e; folder=$$(mktemp -d); trap 'rm -rf "$$folder"' EXIT; \
	$(CONDA_CREATE) --prefix "$$folder/env" python=$(CONDA_PYTHON) pip; \
	"$$folder/env/bin/pip" install --quiet --disable-pip-version-check --no-compile -c launch/constraints.txt '.[data]'; \
	cd "$$folder"; env/bin/decentral speedup quickstart --out run; test -s run/report.html

# The tests with the lowest versions that pyproject.toml allows, before a release. Needs 8 GB of disk.
# Warnings are no errors here, since old packages warn of each other.
# The trainers' packages are pinned to their bounds, since uv would raise one of them to keep another's dependency new.
LOWEST := .venv-lowest
TRAINERS = $(shell grep -oE '(accelerate|lightning|peft|transformers|trl)>=[0-9.]+' pyproject.toml | sed 's/>=/==/')
test-lowest: $(LOWEST)/installed
	$(LOWEST)/bin/pytest -n 2 --dist worksteal -W default
	$(LOWEST)/bin/pytest -n 2 --dist worksteal -W default -m long --no-skips tests/integrations/trainers

$(LOWEST)/installed: pyproject.toml
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check uv
	$(@D)/bin/uv pip install --python $(@D)/bin/python --resolution lowest-direct -e '.[data,mpi]'
	$(@D)/bin/uv pip freeze --python $(@D)/bin/python --exclude-editable | grep -vE '^(fsspec|packaging)==' > $(@D)/versions.txt
	$(@D)/bin/uv pip install --python $(@D)/bin/python -c $(@D)/versions.txt -e '.[dev]' $(TRAINERS)
	touch $@

# The quick tests with the newest torch and packages, on the newest Python for which all of them have wheels.
# Needs 8 GB of disk. conda-forge brings that Python, or else uv does.
NEWEST := .venv-newest
UV := $(NEWEST)/uv/bin/uv
test-newest: install-newest
	$(NEWEST)/env/bin/pytest --collect-only > /dev/null & $(NEWEST)/env/bin/python -m tests.support.warm_up && wait
	$(NEWEST)/env/bin/pytest -n 2 --dist worksteal

install-newest:
	test -x $(UV) || { $(PYTHON) -m venv $(NEWEST)/uv && $(NEWEST)/uv/bin/pip install --quiet --disable-pip-version-check uv; }
	set -e; minor=11; \
	while $(UV) pip compile --quiet --python $(NEWEST)/uv --python-version 3.$$((minor + 1)) --only-binary :all: \
		--extra dev pyproject.toml > /dev/null 2>&1; do minor=$$((minor + 1)); done; \
	if ! test -x $(NEWEST)/env/bin/python3.$$minor; then \
		rm -rf $(NEWEST)/env; \
		$(if $(CONDA),$(CONDA_CREATE) --prefix "$(abspath $(NEWEST))/env" python=3.$$minor,$(UV) venv --python 3.$$minor $(NEWEST)/env); \
	fi
	$(UV) pip install --quiet --upgrade --python $(NEWEST)/env -e '.[dev]'
	@$(NEWEST)/env/bin/python -c 'import platform, torch; print("Python", platform.python_version(), "torch", torch.__version__)'

# The NCCL path, on a machine with two GPUs. pip chooses the torch for them.
GPU := .venv-gpu
test-gpu:
	$(PYTHON) -m venv $(GPU)
	$(GPU)/bin/pip install --quiet --disable-pip-version-check -e '.[dev,gpu]'
	$(GPU)/bin/pytest -m gpu --no-skips tests/accelerator

# The same tests and more without a GPU, by the newest torch on imitations of CUDA and NCCL. Needs Linux and g++.
test-gpu-stand-in: install-newest
	$(UV) pip install --quiet --python $(NEWEST)/env nvidia-cuda-crt nvidia-cuda-cccl lightning
	$(NEWEST)/env/bin/python -m tests.accelerator.stand_in \
		$(NEWEST)/env/bin/pytest -n 2 --dist worksteal -m 'gpu or stand_in' --no-skips $(FOLDER)

# The manual as a site with a search, in build/docs.
docs: $(VENV)/installed
	$(BIN)/pip install --quiet --disable-pip-version-check -c launch/constraints.txt -e '.[docs]'
	$(BIN)/sphinx-build --quiet --fail-on-warning --nitpicky docs build/docs

# mypy yields to the tests beside it. At the lowest priority, it would hardly run on a busy machine.
lint: $(VENV)/installed
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	nice -n 5 $(BIN)/mypy

$(VENV)/installed-to-run: EXTRAS := data,mpi
$(VENV)/installed: EXTRAS := dev
$(RELEASE)/installed: EXTRAS := dev,gpu,integrations
$(VENV)/installed-to-run $(VENV)/installed $(RELEASE)/installed: pyproject.toml launch/constraints.txt
	$(PYTHON) -c 'import sys; sys.exit("decentral needs Python 3.11 or newer; this is " + sys.version.split()[0] + ": make PYTHON=python3.11 run") if sys.version_info < (3, 11) else 0'
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/pip install --quiet --disable-pip-version-check --no-compile -c launch/constraints.txt -e '.[$(EXTRAS)]'
	touch $@

# Finishes the installation. pip would compile all modules; this compiles only those in use, and numba's loops.
# Otherwise each of six ranks would, on few cores. A short simulation imports the modules, but does without the loops.
$(VENV)/compiled: $(VENV)/installed-to-run
	@echo "finishing the installation: compiling"
	@rm -rf $@.run
	@$(BIN)/python -c 'import torch._dynamo, torch.distributed.run, matplotlib.figure' & \
	$(BIN)/python -c 'import torch; from decentral.primitives.weighted_sum import warm_up; warm_up(torch.float32); warm_up(torch.float64)' & \
	$(BIN)/python -c 'from decentral.primitives.warm_up import load_tree_loops; load_tree_loops()' & \
	$(BIN)/python -c 'import torch; from decentral.primitives.warm_up import load_sweep_loop; load_sweep_loop(torch.float32)' & \
	$(BIN)/decentral speedup two_sites --simulated --out $@.run -s 'seeds=[0]' -s limit=false -s budget_s=0.3 > $@.log 2>&1 \
		|| { cat $@.log; exit 1; }; wait
	@rm -r $@.run $@.log && touch $@

# The tables of step times in docs/results, into bench/: half an hour, on a quiet machine, as root for the network lab.
STEP := $(BIN)/decentral bench step bench_step
bench: $(VENV)/installed
	rm -rf bench && mkdir bench
	$(STEP) --out bench/one-host-5M > bench/one-host-5M.txt
	$(STEP) -s 'model.hidden=[2217, 2217, 2217]' -s batch_size=32 --out bench/one-host-10M > bench/one-host-10M.txt
	$(STEP) -s 'model.hidden=[2217, 2217, 2217]' -s batch_size=16 --netlab 4 --rate 1gbit --repetitions 7 \
		--out bench/1gbit-10M > bench/1gbit-10M.txt
	$(STEP) -s 'model.hidden=[1180, 1180, 1180]' -s batch_size=32 --netlab 4 --rate 100mbit --repetitions 3 --steps 2 \
		--out bench/100mbit-3M > bench/100mbit-3M.txt
	$(STEP) -s 'model.hidden=[395, 395, 395]' -s batch_size=32 --netlab 4 --rate 100mbit --latency 10ms --repetitions 5 \
		--out bench/10ms-0.3M > bench/10ms-0.3M.txt
	$(BIN)/decentral speedup slow_links --netlab 4 --rate 100mbit --out bench/slow-links > bench/slow-links.txt
	$(BIN)/decentral bench compress > bench/compress.txt
	cat bench/*.txt

clean:
	rm -rf $(VENV) $(RELEASE) $(LOWEST) $(NEWEST) $(GPU) build .pytest_cache .mypy_cache .ruff_cache .hypothesis
