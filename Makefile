# Each target creates .venv and installs what it needs, at the versions in constraints.txt. See CONTRIBUTING.md.

PYTHON ?= python3
BIN := .venv/bin
PYTEST := $(BIN)/pytest -n auto --dist worksteal
MKDOCS := NO_MKDOCS_2_WARNING=1 .venv-docs/bin/mkdocs
BENCHES ?= time_to_accuracy auto scaling jobs recovery step allreduce quality local_sgd split experts large tables scale verification forecast planning federated privacy dp_sgd liars

# Tests start many processes, and each would compile every module again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: install demo test test-ci test-full test-changed soak durations check bench clean

# The extras of each installation level. Each level includes the one before it.
EXTRAS_demo := tasks
EXTRAS_sites := tasks,sites
EXTRAS_test := test
EXTRAS_dev := dev,examples,tensorboard,mlflow,wandb,pretrained,prometheus

.venv/.installed-%: pyproject.toml constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	$(BIN)/python -m pip install -c constraints.txt -e ".[$(EXTRAS_$*)]"
	touch $@

# transformers imports torchao wherever it is installed, which is slow and noisy. So only its own test can find it.
.venv/torchao: .venv/.installed-dev
	$(BIN)/python -m pip install -c constraints.txt --no-deps --upgrade --target $@ torchao
	touch $@

install: .venv/.installed-dev .venv/torchao

# Compare patterns on two simulated machines with a slow link, and recover from a killed worker.
# The link is more accurate with tc, which some distributions keep off an ordinary user's PATH.
demo: .venv/.installed-demo
	@PATH="$$PATH:/usr/sbin" $(BIN)/python examples/demo.py

# Train a small convolutional network on handwritten digits under each pattern, and compare the patterns.
.PHONY: demo-patterns
demo-patterns: .venv/.installed-demo
	$(BIN)/weft compare digits --workers 2 --rounds 1 --max-slowdown 3 --no-checks

# Train one model at three hospitals that keep their data, by running the commands of docs/sites.md.
.PHONY: demo-sites
demo-sites: .venv/.installed-sites
	PATH="$(CURDIR)/$(BIN):$$PATH" bash docs/tools/run_sites.sh

test: .venv/.installed-test
	$(PYTEST) --tier unit,smoke $(TESTS)

test-ci: install
	$(PYTEST) --tier ci $(TESTS)

SLICES := $(shell sed -n "s/^SLICES = //p" tests/support/tiers.py)

# SLICE=N runs one of the tier's slices, counted from 1.
test-full: install
	$(PYTEST) --tier full $(if $(SLICE),--splits $(SLICES) --group $(SLICE)) $(TESTS)

# The cases of the full tier near the files that differ from the commit BASE. pytest exits with 5 if there are none.
BASE ?= HEAD
test-changed: install
	$(PYTEST) --tier full --changed-since $(BASE) $(TESTS) || test $$? = 5

# Flower needs older versions of some packages, so it has its own environment.
.venv-flower/.installed: pyproject.toml constraints-flower.txt
	test -x .venv-flower/bin/python || $(PYTHON) -m venv .venv-flower
	.venv-flower/bin/python -m pip install -c constraints-flower.txt -e ".[test,flower]"
	touch $@

.PHONY: test-flower
test-flower: .venv-flower/.installed
	.venv-flower/bin/pytest --tier unit,smoke,full,soak $(or $(TESTS),tests/cli tests/test_flower.py tests/gpus/test_examples.py::test_the_flower_example)

# Install the wheel in a new environment, and compare its training with a plain loop. test-latest takes the newest
# dependencies that resolve for PYTHON, and test-oldest the lower bounds in pyproject.toml.
BOUNDED_EXTRAS := tasks,fast,privacy,sites,tensorboard,prometheus,pretrained
PINS_latest := true
PINS_oldest := $(PYTHON) tests/versions/lower_bounds.py

.PHONY: test-latest test-oldest
test-latest test-oldest: test-%:
	$(PYTHON) -m venv --clear .venv-$*
	$(PINS_$*) > .venv-$*/pins.txt
	.venv-$*/bin/python -I -m pip wheel --no-deps --wheel-dir .venv-$*/dist .
	.venv-$*/bin/python -I -m pip install -c .venv-$*/pins.txt .venv-$*/dist/weft-*.whl
	env -u PYTHONPATH .venv-$*/bin/python -m tests.versions.check required
	.venv-$*/bin/python -I -m pip install -c .venv-$*/pins.txt "$$(echo .venv-$*/dist/weft-*.whl)[$(BOUNDED_EXTRAS)]"
	env -u PYTHONPATH .venv-$*/bin/python -m tests.versions.check extras

# Without TESTS, this first draws new cases of the generated test from a fresh seed.
soak: install
	$(if $(TESTS),,$(BIN)/python -m tests.generated --cases 100 --jobs 2)
	$(PYTEST) --tier soak $(TESTS)

# Record the durations of new cases, or of all cases in TESTS. pytest exits with 5 if there are none.
durations: install
	$(PYTEST) --tier unit,smoke,ci,full --store-durations $(or $(TESTS),--unrecorded) || test $$? = 5

check: install
	$(BIN)/ruff format --check
	$(BIN)/ruff check
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/pytest -q --check-budgets

# The API reference is read from the source without importing it, so this environment needs no torch.
.venv-docs/.installed: docs/tools/requirements.txt constraints.txt
	test -x .venv-docs/bin/python || $(PYTHON) -m venv .venv-docs
	.venv-docs/bin/python -m pip install -c constraints.txt -r docs/tools/requirements.txt
	touch $@

# Build the manual in site/. A broken link or anchor is an error.
.PHONY: api docs docs-serve
docs: .venv-docs/.installed
	.venv-docs/bin/python docs/tools/make_api.py --check
	$(MKDOCS) build --strict

# Write docs/api.md from the docstrings.
api: .venv-docs/.installed
	.venv-docs/bin/python docs/tools/make_api.py

# Serve the manual at http://127.0.0.1:8000. Browsers run its search only on pages that come from a server.
docs-serve: .venv-docs/.installed
	$(MKDOCS) serve

bench: install
	for name in $(BENCHES); do $(BIN)/python bench/$$name.py --save || exit; done

# runs/ belongs to the user and is kept.
clean:
	rm -rf .venv .venv-docs .venv-flower .venv-latest .venv-oldest build dist site .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
