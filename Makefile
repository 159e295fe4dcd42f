# Each target sets up .venv first, once. Installing by hand is never needed.
PYTHON ?= python3
BIN := .venv/bin
export PIP_DISABLE_PIP_VERSION_CHECK = 1
# Tests start many processes: without compiled files, each would compile our code anew.
export PYTHONDONTWRITEBYTECODE =

.PHONY: quickstart test test-medium test-gpu test-triton test-deepspeed test-ray test-slow test-slow-deepspeed test-newest test-oldest test-recipe-floors same-results lint docs reference bench clean

# Settings are passed on, as in `make quickstart training.steps=100`. Unlike make's variables, they have a dot in their name.
SETTINGS = $(foreach each,$(MAKEOVERRIDES),$(if $(findstring .,$(firstword $(subst =, ,$(each)))),$(each)))
quickstart: .venv/ready
	$(BIN)/disttrain train configs/quickstart.yaml --workers 2 $(SETTINGS)

# Most tests wait for processes: three files at a time keep two cores busy. They keep the order of tests/durations.py.
IN_PARALLEL := --numprocesses 3 --dist loadfile --no-loadscope-reorder
# tests/tiers.py says which test is in which tier. Each process needs half a minute to start, so this has at most one for each core.
test: .venv/ready-dev
	$(BIN)/pytest -m quick $(IN_PARALLEL) --numprocesses logical --maxprocesses 3

test-medium: .venv/ready-dev
	$(BIN)/pytest -m medium $(IN_PARALLEL) tests/$(AREA)

# The GPU's kernels, without a GPU. Triton is no dependency, so it stays outside .venv. `TRITON=3.7.1` tries another version.
TRITON ?= 3.9.0
test-triton: .venv/ready-dev .venv-triton/$(TRITON)/ready
	TRITON_INTERPRET=1 PYTHONPATH=$(CURDIR)/.venv-triton/$(TRITON) $(BIN)/pytest --numprocesses 2 tests/compression/with_triton/test_*.py

# The real thing, on one GPU. It installs nothing, and takes .venv if that is there: otherwise PYTHON needs pytest and what we import.
# Each of pytest's processes has up to four workers, which take turns on the GPU.
GPU_PYTHON ?= $(if $(wildcard .venv/ready-dev),$(BIN)/python,$(PYTHON))
test-gpu:
	$(GPU_PYTHON) -m tests.device
	DISTTRAIN_TEST_DEVICE=cuda:0 PYTHONPATH=$(CURDIR):$(CURDIR)/.venv-deepspeed/$(DEEPSPEED)$${PYTHONPATH:+:$$PYTHONPATH} \
		$(GPU_PYTHON) -m pytest -m '' -rfEs --numprocesses $$((($$(nproc) + 1) / 2)) --maxprocesses 8 --maxschedchunk 1 \
		$(OPTIONS) $$(grep -v '^#' tests/on_a_gpu.txt)

# The route for ZeRO, with real DeepSpeed on CPUs. It stays outside .venv too. `DEEPSPEED=0.19.9` tries another version.
OLDEST_DEEPSPEED := 0.16.8
NEWEST_DEEPSPEED := 0.20.4
# Its streams and its way to accumulate have changed between these, and both ends have waits that hide a race.
MIDDLE_DEEPSPEEDS := 0.18.9 0.19.9
DEEPSPEED ?= $(NEWEST_DEEPSPEED)
test-deepspeed: .venv/ready-dev .venv-deepspeed/$(DEEPSPEED)/ready
	PYTHONPATH=$(CURDIR)/.venv-deepspeed/$(DEEPSPEED) $(BIN)/pytest --numprocesses 2 $(OPTIONS) tests/routes/deepspeed/with_deepspeed/test_*.py

test-slow-deepspeed:
	$(MAKE) test-deepspeed DEEPSPEED=$(NEWEST_DEEPSPEED) OPTIONS='-m "" --all-examples'
	for version in $(MIDDLE_DEEPSPEEDS); do \
		$(MAKE) test-deepspeed DEEPSPEED=$$version OPTIONS='-m "" -k "on_gpus or accumulation or fp16"' || exit 1; \
	done

# Both tiers with what a user who installs today gets, and with the oldest versions that all features allow.
# The newest torch also runs DeepSpeed, and the Triton that it brings. Each part runs even if an earlier one has failed.
NEWEST_BIN := .venv-newest/bin
test-newest: .venv-deepspeed/$(NEWEST_DEEPSPEED)/ready
	test -x $(NEWEST_BIN)/python || $(PYTHON) -m venv .venv-newest
	$(NEWEST_BIN)/pip install --quiet --upgrade --upgrade-strategy eager --editable '.[dev]'
	$(NEWEST_BIN)/python tests/newest.py
	status=0; \
	$(NEWEST_BIN)/pytest $(IN_PARALLEL) || status=1; \
	TRITON_INTERPRET=1 $(NEWEST_BIN)/pytest --numprocesses 2 tests/compression/with_triton/test_*.py || status=1; \
	PYTHONPATH=$(CURDIR)/$(<D) $(NEWEST_BIN)/pytest --numprocesses 2 tests/routes/deepspeed/with_deepspeed/test_*.py || status=1; \
	exit $$status

# The oldest libraries have no builds for a new Python.
OLDEST_PYTHON ?= python3.11
# open-instruct and LLaMA-Factory have this DeepSpeed, which the newest torch cannot import.
PINNED_DEEPSPEED := 0.18.4
test-oldest: test-recipe-floors .venv-deepspeed/$(PINNED_DEEPSPEED)/ready
	test -x .venv-oldest/bin/python || $(OLDEST_PYTHON) -m venv .venv-oldest
	.venv-oldest/bin/python tests/floors.py > .venv-oldest/floors.txt
	.venv-oldest/bin/pip install --quiet --constraint .venv-oldest/floors.txt --editable '.[dev]'
	.venv-oldest/bin/pytest $(IN_PARALLEL)
	PYTHONPATH=$(CURDIR)/.venv-deepspeed/$(PINNED_DEEPSPEED) .venv-oldest/bin/pytest --numprocesses 2 tests/routes/deepspeed/with_deepspeed/test_*.py

# DDP, ZeRO and the optimizers in the oldest environment that a recipe may have. The Trainers are those that open-r1 pins.
# The kernels are compiled with that torch's own Triton.
RECIPE_BIN := .venv-recipes/bin
test-recipe-floors:
	test -x $(RECIPE_BIN)/python || $(OLDEST_PYTHON) -m venv .venv-recipes
	$(RECIPE_BIN)/python tests/floors.py recipes > .venv-recipes/floors.txt
	DS_BUILD_OPS=0 $(RECIPE_BIN)/pip install --quiet --constraint .venv-recipes/floors.txt --editable . pytest-xdist pytest-timeout \
		hypothesis deepspeed==$(OLDEST_DEEPSPEED) transformers==4.52.3 accelerate==1.4.0 trl==0.18.0 'pyarrow<21'
	$(RECIPE_BIN)/pytest --numprocesses 2 $$(grep -v '^#' tests/at_recipe_floors.txt)

# A head of Ray asks the clouds' metadata addresses. ray_startup/ takes that call out, and only the loopback exists here.
test-ray: .venv/ready-dev .venv-deepspeed/$(DEEPSPEED)/ready
	PYTHONPATH=$(CURDIR)/disttrain/worlds/process/ray_startup:$(CURDIR)/.venv-deepspeed/$(DEEPSPEED) unshare --map-root-user --net \
		sh -c 'ip link set lo up && $(BIN)/pytest -m ray tests/$(AREA); status=$$?; test $$status = 5 || exit $$status'

# Also the properties, with all their examples. A file stays in one process, so the pages' fixed ports never meet.
# Tests that measure time have the machine to themselves afterwards, even if others have failed.
test-slow: .venv/ready-dev test-ray $(if $(filter-out routes,$(AREA)),,test-slow-deepspeed)
	$(BIN)/pytest -m '(slow or hypothesis) and not timed and not ray' --all-examples $(IN_PARALLEL) tests/$(AREA); \
	status=$$?; $(BIN)/pytest -m timed tests/$(AREA) || test $$? = 5 && exit $$status

# Small trainings must end bitwise as they do at the commit BASE.
BASE ?= HEAD
same-results: .venv/ready-dev
	$(BIN)/python -m tests.same_results $(BASE)

lint: .venv/ready-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy

# The site is written to build/site. A dead link, or a page that the sidebar lacks, is an error.
docs: .venv/ready-dev
	$(BIN)/mkdocs build

reference: .venv/ready
	$(BIN)/python docs/write_reference.py
	$(BIN)/python docs/write_commands.py
	$(BIN)/python docs/write_api.py
	$(BIN)/python docs/write_compatibility.py
	$(BIN)/python docs/write_setting_names.py

bench: .venv/ready
	$(BIN)/python -m simulations.benchmarks.bench_loop

.venv/ready: pyproject.toml constraints.txt
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	@echo "Installing torch and what disttrain needs into .venv: this takes some minutes, and says nothing meanwhile"
	$(BIN)/pip install --quiet --constraint constraints.txt --editable .
	touch $@

.venv/ready-dev: .venv/ready
	$(BIN)/pip install --quiet --constraint constraints.txt --editable '.[dev]'
	touch $@

.venv-triton/%/ready: | .venv/ready
	$(BIN)/pip install --quiet --no-deps --upgrade --target $(@D) triton==$*
	touch $@

.venv-deepspeed/%/ready: | .venv/ready
	DS_BUILD_OPS=0 $(BIN)/pip install --quiet --no-deps --upgrade --target $(@D) deepspeed==$* einops hjson msgpack py-cpuinfo
	touch $@

clean:
	rm -rf .venv .venv-newest .venv-oldest .venv-recipes .venv-triton .venv-deepspeed build *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis
