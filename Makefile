# Every target makes its own .venv the first time, from pyproject.toml and the exact versions of constraints.txt.

PYTHON ?= python3
BIN := .venv/bin
READY := .venv/.ready
BENCHES ?= allreduce step balance reporting local_sgd codecs compression slowlink split ps late federated gossip liars forecast tune

.PHONY: install demo test check bench clean

install: $(READY)

$(READY): pyproject.toml constraints.txt
	@echo "making .venv: this downloads PyTorch and others once, some hundred MB"
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	$(BIN)/python -m pip install --quiet -c constraints.txt -e ".[tasks,tensorboard,mlflow,wandb,pretrained,prometheus,dev]"
	touch $@

# Each pattern teaches a small convolutional network scanned digits, on two workers; the table says which one was first.
demo: $(READY)
	$(BIN)/weft compare digits --workers 2

# All tests but those marked slow (for these: make test TESTS="-m slow").
test: $(READY)
	$(BIN)/pytest -n 3 --dist worksteal $(TESTS)

# What to run before every commit: style, types, who imports whom, and the tests that start no processes.
check: $(READY)
	$(BIN)/ruff format --check
	$(BIN)/ruff check
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/pytest -q -n 2 -m "not slow and not multiprocess"

bench: $(READY)
	for name in $(BENCHES); do $(BIN)/python bench/$$name.py --save || exit; done

# Runs (runs/) are the user's: they stay.
clean:
	rm -rf .venv build dist .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
