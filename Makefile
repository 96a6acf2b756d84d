# Two commands do all the set-up: `make demo` and `make test`.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# One thread a process: two spinning thread pools on a small machine cost more than they give.
export OMP_NUM_THREADS ?= 1
export OPENBLAS_NUM_THREADS ?= 1

.PHONY: demo test all soak hard storm lint types generate pictures docs clean
.DELETE_ON_ERROR:

$(VENV)/.installed: pyproject.toml constraints.txt deploy/packaging.py
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "offbeat needs Python 3.11 or newer: make PYTHON=python3.11 ...")'
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -c constraints.txt -e '.[dev]'
	$(BIN)/python -m compileall -qq -j 0 -x '/tests?/' $(VENV)/lib || true  # pip has one core do it, to all
	touch $@

demo: $(VENV)/.installed  ## the three core methods; tables, and pictures in runs/demo
	$(BIN)/offbeat demo

# Three at a time, on two cores, too: many tests wait for processes.  A file is one worker's, so
# its fixtures, such as a Ray, are made once.
SUITE := $(BIN)/python -m pytest -q -n 3 --dist loadfile --no-loadscope-reorder
FAST := $(SUITE) -m "not soak and not wide"

test: $(VENV)/.installed  ## the fast suite: some of each kind, and no claim that takes seconds
	$(FAST)

all: $(VENV)/.installed  ## the whole: every method on every graph, every claim
	$(SUITE) -m "not soak"

$(VENV)/.soaked: $(VENV)/.installed
	$(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt -e '.[soak]'
	touch $@

soak: $(VENV)/.soaked  ## the long suite, with trackers, trainers and a bucket; then the fast one as it is hardest
	$(BIN)/python -m pytest -q -m "soak or wide"
	$(MAKE) hard

hard: $(VENV)/.installed  ## the fast suite in any order, SIGINT ignored, beside two that burn
	trap '' INT; yes > /dev/null & first=$$!; yes > /dev/null & trap "kill $$first $$!" EXIT; \
	$(FAST) -p randomly

storm: $(VENV)/.installed  ## an hour of kills, stops and partitions, by hand; STORM="--minutes 10" and more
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
