# These targets need make and Python 3.15, but no compiler. The tests and benchmarks need Linux.
# The TypeScript SDK also needs Node and npm. Without them, the targets skip it and say so.
# Stamp files in the virtual environment skip the installation steps that are already done.

PYTHON ?= python3
VENV ?= .venv
# Parallel workers, sized for two cores. More only make each test last longer, while its idle nodes use CPU time.
JOBS ?= 4
SLOW_JOBS ?= 4
# `make test` warns if it takes longer than this after installation.
TEST_BUDGET_SECONDS ?= 300
# Flags of `runstate up`, for example: make up UP="--nodes 1 --port 8080"
UP ?=
# Port of `make service`.
PORT ?= 8000
# Arguments of pytest, for example: make test TESTS=tests/cluster
TESTS ?=
# Options that .ci/run adds to those arguments.
CI_OPTIONS ?=
# The mean time in seconds that a test of `make test-pauses` runs before a pause.
PAUSES ?= 1
# Arguments of the benchmarks, for example: make bench BENCH="claims tasks"
BENCH ?=
# Number of seeds for `make simulate` and `make fuzz`, and the first seed.
SEEDS ?= 100
SEED_FROM ?= 1
# Arguments of the chaos suite, for example: make chaos CHAOS="--seed 7 --runs 1"
CHAOS ?=
# Duration of the soak test.
MINUTES ?= 20
# Where `make test-frameworks` installs the agent frameworks.
FRAMEWORKS_DIR ?= build/frameworks
# UNPINNED=1 installs the newest Python packages that pyproject.toml allows. tests/pins.py reads it too.
UNPINNED ?=
# What `make pins` upgrades. With UPGRADE="", it keeps every pin that pyproject.toml still allows.
UPGRADE ?= --upgrade

# Containers often set this. Every node would then spend over a second compiling its imports.
unexport PYTHONDONTWRITEBYTECODE

BIN := $(VENV)/bin
# Install only wheels, so that a missing one fails with the package's name instead of a compiler error. PySyncObj has no
# wheel, but is pure Python.
PIP := PYTHONWARNINGS=ignore $(BIN)/python -m pip --disable-pip-version-check --quiet install --only-binary=:all: --no-binary=pysyncobj
ifeq ($(UNPINNED),1)
MODE := unpinned
VERSIONS := --upgrade --upgrade-strategy eager
BUILD_VERSIONS :=
else
MODE := pinned
VERSIONS := --constraint ops/pinned-dev.txt
BUILD_VERSIONS := --build-constraint ops/pinned-dev.txt
endif
# One worker runs all tests of a file, so that they share its cluster, browser or wheel. Files run in alphabetical
# order, after the LONG_FILES of tests/tiers.py. By default those with the fewest tests run last, and they take the longest.
PYTEST = $(BIN)/python -m pytest --dist loadfile --no-loadscope-reorder $(CI_OPTIONS)
# Runs a task of sdk/typescript, after `npm ci` if the lock file is newer than node_modules.
TYPESCRIPT := $(BIN)/python -m chaos.harness.node_sdk
ENVIRONMENTS := FRAMEWORKS=$(FRAMEWORKS_DIR) $(BIN)/python -m tests.frameworks.environments

.PHONY: help install install-typescript install-dev install-frameworks demo up service test test-commit test-slow test-pauses test-frameworks check check-python check-release check-typescript build-typescript simulate fuzz chaos chaos-long soak format generate docs docs-links bench bench-publish bench-llm pins release clean
.DEFAULT_GOAL := help

help:
	@echo "make demo      run workers on a temporary cluster, kill a worker and the leader, and check the outcome"
	@echo "make up        start a cluster of three nodes on this machine (flags: UP=\"--nodes 1\")"
	@echo "make service   run the example chat on a temporary cluster, with a mock provider unless OPENAI_API_KEY is set (PORT=8000)"
	@echo "make install   create the virtual environment, with the command .venv/bin/runstate"
	@echo "make test      make check without the TypeScript lint, then the fast tests (some: TESTS=tests/cluster)"
	@echo "make test-slow that lint and the other tests: faults, released clients, browser, packaging, upgrades (CONTRIBUTING.md)"
	@echo "make test-commit  the part of make test-slow that .ci/run includes for each commit"
	@echo "make test-pauses  find races: pause the processes of the SDK and API tests at random (TESTS=tests/sdk/llm)"
	@echo "make test-frameworks  test the recipes for agent frameworks on their newest releases"
	@echo "make install-frameworks  only install those releases, or upgrade them"
	@echo "make check     format, lint, types, import contracts, generated files"
	@echo "make simulate  inject faults into simulated clusters under virtual time (SEEDS=1000 SEED_FROM=1 JOBS=2)"
	@echo "make fuzz      search for faults in durable jobs, on virtual time and on real processes, in over an hour (SEEDS=2000 SEED_FROM=1)"
	@echo "make chaos     inject faults into real nodes and clients, and check the guarantees (CHAOS=\"--seed 7\")"
	@echo "make chaos-long  the same for an hour"
	@echo "make soak      20 minutes of SDK traffic on three nodes: no stall, no 429, no leak, exact totals (MINUTES=2)"
	@echo "make format    format the code and apply ruff's automatic fixes"
	@echo "make generate  regenerate the reference pages, benchmark tables, dashboards and TypeScript wire types"
	@echo "make docs      build the documentation site in build/docs; warnings are errors"
	@echo "make docs-links  check the site's external links"
	@echo "make bench     compare with other systems on this machine, in about an hour (one part: BENCH=claims)"
	@echo "make bench-publish  the same, and update the figures in the documentation"
	@echo "make bench-llm  benchmark LLM metering with 200 agents and a leader kill, and update its figures"
	@echo "make pins      update the pinned dependency versions and hashes (only where needed: UPGRADE=)"
	@echo "make release   build wheels, sdists, the npm package, constraints and the Helm chart in dist (ops/RELEASING.md)"
	@echo "make clean     remove the virtual environment, node_modules and build output, but no cluster data"

install: $(VENV)/.installed

install-typescript: $(VENV)/.made
	@$(TYPESCRIPT) install

install-dev: $(VENV)/.made
	@$(MAKE) --no-print-directory --silent -j 2 $(VENV)/.installed-dev install-typescript

install-frameworks: $(VENV)/.installed-dev $(VENV)/.installed-test-slow
	@rm -f $(FRAMEWORKS_DIR)/.installed
	@$(ENVIRONMENTS) install
	@$(TYPESCRIPT) install
	@touch $(FRAMEWORKS_DIR)/.installed

# This has no prerequisites, so that a checkout does not start an installation in a test run without a network.
$(FRAMEWORKS_DIR)/.installed:
	@$(MAKE) --no-print-directory install-frameworks

demo: $(VENV)/.installed
	@exec $(BIN)/runstate demo

up: $(VENV)/.installed
	@exec $(BIN)/runstate up $(UP)

service: $(VENV)/.installed-service
	@exec $(BIN)/python -m chaos.testbed.service --port $(PORT)

test: install-dev
	@since=$$(date +%s) && $(MAKE) --no-print-directory -j 2 check-python $(VENV)/.collected-fast build-typescript && \
		$(PYTEST) -n $(JOBS) --tier fast --since $$since --budget $(TEST_BUDGET_SECONDS) $(TESTS)

# Fill the bytecode cache once. On a fresh clone, every worker would otherwise compile all tests and their imports.
$(VENV)/.collected-slow: $(VENV)/.installed-test-slow
$(addprefix $(VENV)/.collected-,fast commit slow): $(VENV)/.collected-%: $(VENV)/.installed-dev
	@$(BIN)/python -m pytest --collect-only --tier $* >/dev/null || true  # the test run reports any error
	@touch $@

test-commit test-slow: test-%: $(VENV)/.installed-dev
	@$(MAKE) --no-print-directory -j 2 check-typescript $(if $(filter slow,$*),check-release) $(VENV)/.collected-$*
	$(PYTEST) -n $(SLOW_JOBS) --tier $* --since $$(date +%s) $(TESTS)

# A pause uses no CPU time, so more workers run at once.
test-pauses: $(VENV)/.installed-dev $(VENV)/.installed-test-slow
	$(PYTEST) -n 12 --pauses $(PAUSES) \
		$(or $(TESTS),tests/typescript/test_suite.py tests/api tests/generator tests/sdk --ignore tests/sdk/test_pythons.py)

# After `make install-frameworks`, this needs no network.
test-frameworks: $(FRAMEWORKS_DIR)/.installed $(VENV)/.installed-dev $(VENV)/.installed-test-slow
	FRAMEWORKS=$(FRAMEWORKS_DIR) $(BIN)/python -m pytest -n 2 --verbose \
		tests/frameworks/test_adoption.py tests/frameworks/test_customers.py tests/frameworks/test_limiters.py \
		tests/frameworks/test_chat_libraries.py tests/frameworks/test_next_chat.py tests/frameworks/test_shared_work.py \
		tests/typescript/test_provider_examples.py $(TESTS)

check: $(VENV)/.installed-dev
	@$(MAKE) --no-print-directory -j 2 check-python check-typescript

check-python: $(VENV)/.installed-dev
	$(BIN)/ruff format --check --quiet .
	$(BIN)/ruff check --quiet .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo
	$(BIN)/python -m ops.generate --check

# These files import Sphinx and Helm.
check-release: $(VENV)/.installed-dev $(VENV)/.installed-test-slow
	$(BIN)/mypy ops/docgen/conf.py ops/release.py

check-typescript: build-typescript
	$(TYPESCRIPT) lint

# The build checks the types.
build-typescript: $(VENV)/.installed-dev
	$(TYPESCRIPT) build

simulate: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.cluster_simulation --seeds $(SEEDS) --seed-from $(SEED_FROM) --jobs $(JOBS)

# A simulated run never waits, so more processes than cores only slow it down.
fuzz: JOBS = 2
fuzz: SEEDS = 2000
fuzz: $(VENV)/.installed-dev
	@$(BIN)/python -m tests.sdk_simulation random --seeds $(SEEDS) --seed-from $(SEED_FROM) --jobs $(JOBS)
	@$(BIN)/python -m tests.sdk_simulation enumerate --jobs $(JOBS)
	@$(BIN)/python -m tests.sdk_simulation booking --jobs $(JOBS)
	@$(BIN)/python -m tests.sdk_simulation billing --seeds 200 --seed-from $(SEED_FROM) --jobs $(JOBS)
	@$(BIN)/python -m tests.sdk_simulation customers --seeds 200 --seed-from $(SEED_FROM) --jobs $(JOBS)
	@$(BIN)/python -m tests.generator --seeds 2 --seed-from $(SEED_FROM) --jobs $(JOBS)

# CHAOS comes last, so it overrides these defaults.
chaos: $(VENV)/.installed-dev
	@$(BIN)/python -m chaos --runs 2 --seconds 75 $(CHAOS)

chaos-long: $(VENV)/.installed-dev
	@$(BIN)/python -m chaos --runs 20 --seconds 150 $(CHAOS)

soak: $(VENV)/.installed-dev
	@$(BIN)/python -m chaos.soak --minutes $(MINUTES)

format: $(VENV)/.installed-dev
	$(BIN)/ruff check --fix --quiet .
	$(BIN)/ruff format .
	$(TYPESCRIPT) format

generate: $(VENV)/.installed-dev
	$(BIN)/python -m ops.generate

docs: $(VENV)/.installed-dev $(VENV)/.installed-docs
	@$(BIN)/python -m ops.docgen.pages
	@$(BIN)/python -m sphinx -c ops/docgen -q -W --keep-going -d build/doctrees build/docs-source build/docs
	@echo "build/docs/index.html"

docs-links: $(VENV)/.installed-dev $(VENV)/.installed-docs
	@$(BIN)/python -m ops.docgen.pages
	@$(BIN)/python -m sphinx -c ops/docgen -q -d build/doctrees -b linkcheck build/docs-source build/links

bench: $(addprefix $(VENV)/.installed-,dev bench bench-jobs service)
	@$(BIN)/python -m ops.bench $(BENCH)

# The pages are regenerated even if a part fails, because the other parts are still published.
bench-publish: $(addprefix $(VENV)/.installed-,dev bench bench-jobs service)
	@$(BIN)/python -m ops.bench --publish $(BENCH); status=$$?; $(BIN)/python -m ops.generate && exit $$status

bench-llm: $(VENV)/.installed-dev $(VENV)/.installed-bench
	@$(BIN)/python -m ops.bench.llm --publish
	@$(BIN)/python -m ops.generate

# Pin the versions for all platforms. CONTRIBUTING.md describes the files.
UV_PINS := $(BIN)/uv pip compile --quiet --universal $(UPGRADE) --custom-compile-command "make pins"

# Only uv is installed, because the old pins may contradict pyproject.toml. Hatchling needs `editables` for --editable.
pins: $(VENV)/.made
	@$(PIP) $(VERSIONS) uv
	$(UV_PINS) --python-version 3.15 --generate-hashes --extra certs --output-file ops/pinned.txt pyproject.toml
	printf 'hatchling\nsetuptools\n' | $(UV_PINS) --python-version 3.15 --generate-hashes --output-file ops/pinned-build.txt -
	echo editables | $(UV_PINS) --python-version 3.15 --no-annotate --all-extras --constraint ops/pinned.txt \
		--output-file ops/pinned-dev.txt pyproject.toml ops/pinned-build.txt -
	$(UV_PINS) --python-version 3.13 --no-annotate --output-file ops/pinned-sdk-tests.txt \
		sdk/pyproject.toml tests/sdk/support/pythons.in

release: $(addprefix $(VENV)/.installed-,dev helm release)
	@$(BIN)/python -m ops.release

clean:
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	rm -rf sdk/typescript/node_modules sdk/typescript/dist

# .ci/run has the same check.
$(VENV)/.made: .python-version
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null || { \
		echo "$(PYTHON) is $$($(PYTHON) --version 2>/dev/null || echo missing), but the server needs Python 3.15 or newer."; \
		echo "Install it, and name it like this: make $(MAKECMDGOALS) PYTHON=python3.15"; \
		exit 1; }
	@[ ! -x $(BIN)/python ] || $(BIN)/python -c 'import sys; sys.exit(sys.version_info < (3, 15))' || { \
		echo "$(VENV) has an older Python than the server needs. Delete it, and run make again."; \
		exit 1; }
	@$(BIN)/python -m pip --version >/dev/null 2>&1 || $(PYTHON) -m venv $(VENV) || { \
		echo "$(PYTHON) cannot create a virtual environment. On Debian and Ubuntu: apt-get install python3-venv"; \
		exit 1; }
	@touch $@

# A change of UNPINNED repeats the installation.
$(VENV)/.mode-$(MODE): $(VENV)/.made
	@rm -f $(VENV)/.mode-*
	@touch $@

$(VENV)/.installed: $(VENV)/.mode-$(MODE) pyproject.toml sdk/runstate/version.py ops/pinned.txt ops/pinned-dev.txt
	@echo "installing the server and its dependencies"
ifeq ($(MODE),pinned)
	@$(PIP) $(BUILD_VERSIONS) --no-deps --require-hashes -r ops/pinned.txt
endif
	@$(PIP) $(VERSIONS) $(BUILD_VERSIONS) --editable .
	@touch $@

# One extra of pyproject.toml. Python compiles the modules that it imports, which is a small part of these packages.
$(VENV)/.installed-%: $(VENV)/.installed
	@echo "installing the $* extra"
	@$(PIP) $(VERSIONS) $(BUILD_VERSIONS) --no-compile --editable '.[$*]'
	@touch $@
