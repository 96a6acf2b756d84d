# Two commands do all the set-up: `make demo` and `make test`.
# Ray, which the tests and the demo use, has no build for Python 3.15 yet.
PYTHON ?= python$(shell cat .python-version)
VENV := .venv
BIN := $(VENV)/bin
# One thread per process: on a small machine, competing thread pools slow each other down.
export OMP_NUM_THREADS ?= 1
export OPENBLAS_NUM_THREADS ?= 1

.PHONY: demo test python315 rest launchers all release rounding smoke gpu oldest install-newest newest soak hard storm lint types generate pictures docs clean
.DELETE_ON_ERROR:

$(VENV)/.installed: .python-version pyproject.toml constraints.txt deploy/packaging.py
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -c constraints.txt -e '.[dev]'
	$(BIN)/python -W ignore -m compileall -qq -j 0 -x '/tests?/' $(VENV)/lib || true  # on all cores; pip would use one
	touch $@

demo: $(VENV)/.installed  ## the three core methods against DDP on Ray actors; the report is in runs/demo
	$(BIN)/offbeat demo

# Three workers, even on two cores: many tests wait for other processes. Further workers take the
# files that mostly wait; see tests/support/durations.py. Each file goes to one worker, so that
# fixtures such as a Ray cluster start once. (--dist loadgroup would be finer, but pytest 9.2 with
# pytest-xdist 3.8 silently ignores the xdist_group mark.)
SUITE := $(BIN)/python -m pytest -q -n 3 --dist loadfile --no-loadscope-reorder

test: $(VENV)/.installed  ## the quick suite: tests/suites/quick.txt
	$(SUITE) --suite=quick $(TESTS)

# `pip install .` gives most users the newest Python, and no Ray.
LATEST_VENV := build/python3.15

python315:  ## the quick suite on Python 3.15, without Ray
	$(MAKE) test PYTHON=python3.15 VENV=$(LATEST_VENV)

$(VENV)/.trainers: $(VENV)/.installed
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -c constraints.txt -e '.[transformers,lightning]'
	touch $@

rest: $(VENV)/.trainers  ## the other tests that are neither wide nor soak
	$(SUITE) --suite=rest $(TESTS)

# Two workers, because each of these tests keeps several processes busy.
launchers: $(VENV)/.trainers  ## lost machines, and the trainers under both launchers: tests/suites/launchers.txt
	$(SUITE) -n 2 --suite=launchers $(TESTS)

# It lists the tests that are done and their durations, so that an interrupted run continues.
PROGRESS := build/progress
# A run without TESTS measures whole files, so it updates tests/suites/durations.json.
LONG_SUITE = $(SUITE) -n 5 --progress=$(PROGRESS)/$@/tests $(or $(TESTS),--store-durations)

all: $(VENV)/.trainers  ## those three suites and the wide tests: every method, engine, kind of fault and claim
	$(LONG_SUITE) -m "ci or not (soak or release)"
	rm -r $(PROGRESS)/$@

release: $(VENV)/.trainers  ## every stored run, the repeated real cases of tests/suites/release.txt, and `make rounding`
	$(LONG_SUITE) --suite=release
	$(MAKE) rounding ROUNDING_PROGRESS=$(PROGRESS)/$@
	rm -r $(PROGRESS)/$@

# Each setting makes torch or MKL round as on another processor.
KERNELS := ATEN_CPU_CAPABILITY=default MKL_CBWR=AVX2 MKL_CBWR=COMPATIBLE

# One file has nearly all of these tests, so they are not divided by file.
rounding: $(VENV)/.installed  ## the tests that compare with stored numbers, with other processors' rounding
	for setting in $(KERNELS); do \
	    echo "$$setting"; env "$$setting" $(SUITE) --dist load -m "not soak" @tests/rounding.txt $(TESTS) \
	        $(ROUNDING_PROGRESS:%=--progress=%/$$setting) || exit; \
	done

# The tests' packages go into an environment of their own, which also sees those of $(PYTHON). So
# the tests use that interpreter's torch, and nothing of it is replaced.
GPU_VENV := build/gpu

# The race also runs after a test has failed. With TESTS, only those tests run.
gpu:  ## the device tests, the measured rates and steps, and a race against DDP on one or more real GPUs, also of an unchanged script, with the torch of PYTHON; options: TESTS="-k ray", RACE=--quick
	@$(PYTHON) tests/support/require_gpu.py
	$(PYTHON) -m venv $(GPU_VENV)
	$(PYTHON) -c 'import sys; print(*filter(None, sys.path), sep="\n")' > \
	    "$$($(GPU_VENV)/bin/python -c 'import site; print(site.getsitepackages()[0])')/outer.pth"
	$(GPU_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -e '.[dev]' \
	    "torch==$$($(PYTHON) -c 'from importlib.metadata import version; print(version("torch"))')"
	@$(GPU_VENV)/bin/python tests/support/require_gpu.py
	CUBLAS_WORKSPACE_CONFIG=:4096:8 $(GPU_VENV)/bin/python -m pytest -q -m gpu $(TESTS); status=$$?; \
	    $(if $(TESTS),,$(GPU_VENV)/bin/python benchmarks/gpu_rates.py && \
	    $(GPU_VENV)/bin/python benchmarks/gpu_steps.py && \
	    $(GPU_VENV)/bin/python benchmarks/gpu_race.py $(RACE) &&) exit $$status

# pip cannot choose the lowest versions, so uv does. Old releases warn about each other.
OLD_VENV := build/oldest
OLD_TESTS := tests/oldest.txt

$(OLD_VENV)/.installed: pyproject.toml tests/oldest-constraints.txt
	$(PYTHON) -m venv --clear $(OLD_VENV)
	$(OLD_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -c constraints.txt uv pytest hypothesis
	$(OLD_VENV)/bin/uv pip install --quiet --system-certs --python $(OLD_VENV) --resolution lowest-direct \
	    -c tests/oldest-constraints.txt -e '.[ray,transformers,lightning]'
	touch $@

oldest: $(OLD_VENV)/.installed  ## a sample of the tests, on the lowest versions that pyproject.toml allows
	$(OLD_VENV)/bin/python -m pytest -q -W ignore -m "trainers or not wide" @$(OLD_TESTS) $(TESTS)

# Without constraints.txt, so these are the versions that a user's `pip install` gives today. On
# Linux, that torch is a CUDA build of several GB. Each call upgrades them.
NEW_VENV := build/newest

install-newest:
	$(PYTHON) -m venv $(NEW_VENV)
	$(NEW_VENV)/bin/python -m pip install --quiet --disable-pip-version-check -c constraints.txt uv
	$(NEW_VENV)/bin/uv pip install --quiet --system-certs --python $(NEW_VENV) --upgrade -e '.[dev]'
	$(NEW_VENV)/bin/python -W ignore -m compileall -qq -j 0 -x '/tests?/' $(NEW_VENV)/lib || true
	@$(NEW_VENV)/bin/python -m pip list --disable-pip-version-check | grep -E '^(torch|ray|numpy) '

newest: install-newest  ## the quick suite and the starter script, on the newest releases
	$(subst $(BIN),$(NEW_VENV)/bin,$(SUITE)) --suite=quick $(TESTS)
	$(NEW_VENV)/bin/python -m pytest -q @tests/newest.txt $(TESTS)

$(VENV)/.soaked: $(VENV)/.installed
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -c constraints.txt -e '.[soak]'
	touch $@

smoke: $(VENV)/.soaked  ## one brief case of each file of soak tests, so that none goes stale
	$(SUITE) -m smoke $$(grep -rlE 'mark\.(soak|brief)' tests --include='test_*.py')

soak: $(VENV)/.soaked  ## long fault tests, trackers and S3; then `make oldest` and `make hard`
	$(BIN)/python -m pytest -q -n 2 -m soak
	$(MAKE) oldest
	$(MAKE) hard

hard: $(VENV)/.installed  ## the tests that are neither wide nor soak, in random order, with SIGINT ignored and two busy processes
	trap '' INT; yes > /dev/null & first=$$!; yes > /dev/null & trap "kill $$first $$!" EXIT; \
	$(SUITE) -m "not soak and not wide" -p randomly

storm: $(VENV)/.installed  ## an hour of kills, pauses and network partitions; options: STORM="--minutes 10 --engine ray"
	$(BIN)/python benchmarks/storm.py $(STORM)

lint: $(VENV)/.installed
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(VENV)/.installed
	$(BIN)/mypy -p offbeat

$(VENV)/.documents: $(VENV)/.installed
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt -e '.[docs]'
	touch $@

generate: $(VENV)/.installed  ## update the generated parts of the docs
	$(BIN)/python docs/_make/generate.py

pictures: $(VENV)/.installed  ## the same, and run and draw their pictures again; some minutes
	$(BIN)/python docs/_make/generate.py --pictures

docs: $(VENV)/.documents  ## the docs as a site: build/docs/index.html
	$(BIN)/python -m sphinx --jobs 2 --nitpicky --fail-on-warning --keep-going \
	    --conf-dir docs --doctree-dir build/doctrees . build/docs

clean:
	rm -rf $(VENV) build dist
