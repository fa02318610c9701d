# SPDX-License-Identifier: MIT
# The commands of the project; `make` alone lists them.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:
export BYZCCL_VENV ?= $(CURDIR)/.venv
# Where it is set, each process compiles all that it imports of torch: 2 s each.
unexport PYTHONDONTWRITEBYTECODE
ifndef BYZCCL_START
export BYZCCL_START := $(shell date +%s)
endif
BIN := $(BYZCCL_VENV)/bin
CORES := $(shell nproc)
CONFIGURE := $(BIN)/cmake -DCMAKE_MAKE_PROGRAM=$(BIN)/ninja -DPython_EXECUTABLE=$(BIN)/python
# AUTO builds the CUDA part where nvcc is found; ON and OFF are the other values.
BYZCCL_CUDA ?= AUTO
CONFIGURE_DEFAULT = $(CONFIGURE) --preset default -DBYZCCL_CUDA=$(BYZCCL_CUDA)
CXX_FILES = git ls-files --cached --others --exclude-standard '*.h' '*.c' '*.hpp' '*.cpp' '*.cu' '*.cuh'
TIDY = xargs -r -P $(CORES) -n 1 $(BIN)/clang-tidy -p build-tidy --quiet --extra-arg=-fbracket-depth=1024 \
       --extra-arg=-fconstexpr-steps=100000000 --extra-arg=-Wno-deprecated-declarations \
       --extra-arg=-Wno-unknown-warning-option --extra-arg=-Wno-ignored-gch
# gcc's TSan cannot start under more address randomisation than it knows; where the machine lets
# us, it runs without any.
NO_ASLR := $(shell setarch $$(uname -m) -R true 2>/dev/null && echo setarch $$(uname -m) -R)
# Each stage of a run is also a line (start of the run, now, its name), for the table at the end.
STAGES := build/stages.tsv
stage = @mkdir -p $(dir $(STAGES)); now=$$(date +%s); \
	printf '%s\t%s\t%s\n' $(BYZCCL_START) $$now '$(1)' >>$(STAGES); \
	printf '\n=== %s  [%d s]\n' '$(1)' $$((now - $(BYZCCL_START)))
STAGE_TABLE = awk -F '\t' '$$1 == $(BYZCCL_START) { if (name) printf "%6d s  %s\n", $$2 - at, name; \
	at = $$2; name = $$3 }' $(STAGES)

# The newest torch that is tested; the oldest is the one that .ci/setup installs.
VERSION := 2.16.0
# Tests of whatever differs most between versions of torch: operators, torch.compile, c10d, DDP's
# hooks.
QUICK_TESTS := $(addprefix tests/python/,rules/test_ops.py rules/test_vectors.py rules/test_previous.py \
               api/test_stubs.py collectives/test_all_reduce.py collectives/test_functional.py \
               collectives/test_faults.py ddp/test_ddp.py ddp/test_ddp_programs.py)

# Seeds FIRST:LAST of simulated groups with bad ranks; a minute of them where none are given.
SEEDS :=
# For each of the five targets that are fuzzed.
FUZZ_SECONDS := 120
# Of `make nightly`: PARTS=soak does that one, as the workflow does on machines of their own.
PARTS := test-torch torch-suite test-integrations test-aarch64 asan-whole tsan-whole schedules simulate \
         source-install-test ptx simulate-losses battery soak stalls fuzz tidy

.PHONY: help demo test ci ptx docs test-torch test-torch-quick nightly setup build package ctest pytest released install-test source-install-test \
        simulate simulate-losses battery soak stalls fuzz fuzz-quick test-integrations torch-suite lint sanitize asan asan-whole tsan tsan-whole schedules tidy tidy-new tidy-setup wheel bench \
        gpu-build gpu-bundle gpu-suite models test-aarch64 wheel-aarch64 clean

help:
	@echo 'make demo       train with Byzantine workers, with and without byzccl; ARGS="--help" for more'
	@echo 'make test       style, docs, build, the C++, emulated CUDA and Python tests, and earlier releases'
	@echo 'make ci         make test, then clang-tidy on new files, the install test, ASan and UBSan'
	@echo 'make ptx        the kernels as nvcc compiled them, on an interpreter of their PTX'
	@echo 'make test-torch VERSION=$(VERSION)'
	@echo '                installs and tests beside that torch, in an environment of its own'
	@echo 'make test-integrations'
	@echo '                tests byzccl.integrations with Lightning, Accelerate and others, from PyPI'
	@echo 'make torch-suite'
	@echo "                PyTorch's own tests of torch.distributed, on the backend byzccl"
	@echo 'make test-aarch64'
	@echo '                C++ tests of the core for Arm, cross compiled and run under qemu-user; on Debian'
	@echo 'make simulate   bad ranks in every phase of a collective, on virtual time; SEEDS=5:6 plays one again'
	@echo 'make simulate-losses'
	@echo '                the same for groups that go on without lost ranks'
	@echo 'make battery    every fault in every message, real processes that crash amid a collective, and make models'
	@echo 'make soak       half an hour of small steps with faults, in which nothing may grow'
	@echo 'make stalls     the C++ and Python tests while their threads are stalled at random, to find flaky ones'
	@echo 'make fuzz       hostile bytes and text by libFuzzer, FUZZ_SECONDS=$(FUZZ_SECONDS) for each of five targets; needs clang'
	@echo 'make nightly    what takes too long for every change: the newest torch, frameworks, Arm, simulated groups, fuzzing, models, sanitizers, schedules, clang-tidy'
	@echo 'make build      the library and the PyTorch extension, into build/ and torch_ext/byzccl/'
	@echo 'make docs       the documentation as a site, build/site/index.html; its links are checked'
	@echo 'make lint       ruff, clang-format, codespell, mypy; links and widths of pages'
	@echo 'make source-install-test'
	@echo '                installs from a source distribution and from a git URL, and runs an example'
	@echo 'make wheel      a manylinux wheel for the installed torch, into out/wheel/'
	@echo 'make wheel-aarch64'
	@echo '                the same for Arm, built on Debian for x86-64'
	@echo 'make sanitize   quick C++ tests under ASan and UBSan, the parallel ones under TSan'
	@echo 'make bench      speed against the machine and against peers; ARGS=--quick for a short run'
	@echo 'make models     every order in which few ranks can act, in a fused all-reduce and after a loss; needs spin'
	@echo 'make gpu-build  the kernels for all architectures (80, 90, 100, 120)'
	@echo 'make gpu-suite  builds, tests and measures everything CUDA; without a GPU on the emulator'
	@echo 'make gpu-bundle the same, built here to be run elsewhere: gpu-suite ARGS="--bundle FOLDER"'
	@echo 'make clean      remove build folders, demo-out/ and lab-out/'
	@echo 'make setup      only install what all of them need (they do it by themselves)'

# The demo runs on the CPU. It builds the CUDA part only for a GPU, or to keep an existing one current.
demo: BYZCCL_CUDA = $(if $(wildcard /dev/nvidia0 torch_ext/byzccl/libbyzccl_torch_cuda.so),AUTO,OFF)
demo: package
	$(call stage,Demo)
	@$(BIN)/python -m byzccl demo $(ARGS)

# Style and docs come first: they fail within minutes.
test: setup lint docs build ctest pytest released
	$(call stage,make test passed)
	@$(STAGE_TABLE)

# TSan has its own job in the workflow, because a slow machine would reach CI's timeout with it.
ci: test tidy-new install-test asan
	$(call stage,make ci passed)
	@$(STAGE_TABLE)

test-torch:
	$(call stage,Python tests beside torch $(VERSION))
	@.ci/test-torch $(VERSION) $(TESTS)

test-torch-quick:
	$(call stage,Some Python tests beside torch $(VERSION))
	@.ci/test-torch $(VERSION) $(QUICK_TESTS)
	$(call stage,make test-torch-quick passed)
	@$(STAGE_TABLE)

# PyTorch's own tests of torch.distributed, on the backend "byzccl".
torch-suite: package
	$(call stage,PyTorch's tests of torch.distributed)
	@cd tests/python/support && $(BIN)/python torch_backend.py >/dev/null

test-integrations: package
	$(call stage,Frameworks)
	@.ci/test-integrations $(TESTS)

# Other seeds every night.
nightly: SEEDS = $(shell day=$$(($$(date +%s) / 86400)); echo $${day}000000:$${day}200000)
nightly: FUZZ_SECONDS := 900
nightly: setup $(PARTS)
	$(call stage,make nightly passed)
	@$(STAGE_TABLE)

setup:
	$(call stage,Setup)
	@.ci/setup

build: setup
	$(call stage,Build)
	@$(CONFIGURE_DEFAULT)
	@$(BIN)/cmake --build build

# Everything that Python needs, without the C++ tests.
package: setup
	$(call stage,Build)
	@$(CONFIGURE_DEFAULT) -DBYZCCL_TESTS=AUTO
	@$(BIN)/cmake --build build --target byzccl_python

ctest: build
	$(call stage,C++ tests)
	@$(BIN)/ctest --test-dir build --output-on-failure -j $(CORES) -LE ptx

ptx: build
	$(call stage,Kernels on the PTX interpreter)
	@ls build/tests/emulators/ptx_on_cpu/libcudart.so* >/dev/null 2>&1 || { echo 'left out: that takes CUDA 13 and libzstd-dev'; exit 0; }; \
	$(BIN)/ctest --test-dir build --output-on-failure -j $(CORES) -L ptx --no-tests=error

pytest: build
	$(call stage,Python tests)
	@$(BIN)/python .ci/pytest -q --durations=5 tests/python

# The programs and stored files of earlier releases. ARGS=--torch adds the C++ parts that use torch.
released: package
	$(call stage,Earlier releases)
	@PATH="$(BIN):$$PATH" $(BIN)/python tests/released/check.py $(ARGS)

# The library as others get it: installed for CMake projects, and as a wheel.
install-test: build
	$(call stage,Installed library and wheel)
	@$(BIN)/python -m pytest -q --durations=5 tests/install

source-install-test: package
	$(call stage,Installs from a source distribution and from git)
	@$(BIN)/python -m pytest -q --durations=5 tests/install/from_sources.py

docs: setup
	$(call stage,Docs)
	@$(BIN)/python -m pip install -q --disable-pip-version-check -r docs/requirements.txt
	@NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict --quiet

lint: setup
	$(call stage,Style)
	@$(BIN)/ruff check
	@$(BIN)/ruff format --check
	@$(CXX_FILES) | xargs -r $(BIN)/clang-format --dry-run -Werror
	@$(BIN)/python -m codespell_lib
	@$(BIN)/mypy
	@$(BIN)/python -m pytest -q --noconftest tests/python/docs/test_docs_text.py

tidy-setup: setup
	@$(BIN)/python -m pip install -q --disable-pip-version-check clang-tidy==18.1.8
	@$(CONFIGURE_DEFAULT) -B build-tidy -DBYZCCL_UNITY=OFF >/dev/null

tidy: tidy-setup
	$(call stage,clang-tidy)
	@git ls-files 'csrc/*.cpp' | grep -vE 'c_api|device/cuda|transport/nccl' | $(TIDY)

# The C++ files that were added after release 0.2.0, tests included. Without CUDA the build lacks some.
tidy-new: tidy-setup
	$(call stage,clang-tidy on new files)
	@git cat-file -e 735ef5b 2>/dev/null || { echo 'Skipped: this clone lacks release 0.2.0.'; exit 0; }; \
	new() { git diff --name-only --diff-filter=A -M20% -l0 735ef5b -- "$$1" ':!tests/released'; }; \
	for file in $$(new '*.cpp'); do \
	  if grep -q "/$$file\"" build-tidy/compile_commands.json; then echo $$file; \
	  else echo "Skipped: $$file is not in this build." >&2; fi; \
	done | $(TIDY) --header-filter="$$(new '*.hpp' | paste -sd '|')"

wheel: BYZCCL_CUDA = OFF
wheel: setup
	$(call stage,Wheel)
	@rm -rf out/plain-wheel
	@PATH="$(BIN):$$PATH" BYZCCL_CUDA=$(BYZCCL_CUDA) \
	  $(BIN)/python -m pip wheel -q --no-build-isolation --no-deps -w out/plain-wheel .
	@PATH="$(BIN):$$PATH" .ci/manylinux out/plain-wheel/*.whl out/wheel
	@ls out/wheel

wheel-aarch64: package
	$(call stage,Wheel for aarch64)
	@.ci/wheel-aarch64
	@ls out/wheel

sanitize: asan tsan

asan: setup
	$(call stage,Build with ASan and UBSan)
	@$(CONFIGURE) --preset asan
	@$(BIN)/cmake --build build-asan --target quick_tests
	$(call stage,Quick C++ tests under ASan and UBSan)
	@$(BIN)/ctest --test-dir build-asan --output-on-failure -j $(CORES) -L quick --no-tests=error

asan-whole: setup
	$(call stage,All C++ tests under ASan and UBSan)
	@$(CONFIGURE) --preset asan
	@$(BIN)/cmake --build build-asan
	@$(BIN)/ctest --test-dir build-asan --output-on-failure -j $(CORES)

tsan: setup
	$(call stage,Build with TSan)
	@$(CONFIGURE) --preset tsan
	@$(BIN)/cmake --build build-tsan --target quick_tests
	$(call stage,Quick parallel C++ tests under TSan)
	@$(NO_ASLR) $(BIN)/ctest --test-dir build-tsan --output-on-failure -j $(CORES) -L quick --no-tests=error

tsan-whole: setup
	$(call stage,All C++ tests under TSan)
	@$(CONFIGURE) --preset tsan
	@$(BIN)/cmake --build build-tsan
	@$(NO_ASLR) $(BIN)/ctest --test-dir build-tsan --output-on-failure -j $(CORES)

test-aarch64: setup
	$(call stage,C++ tests for aarch64)
	@.ci/setup-aarch64
	@$(CONFIGURE) --preset aarch64
	@$(BIN)/cmake --build build-aarch64
	@$(BIN)/ctest --test-dir build-aarch64 --output-on-failure -j $(CORES)

schedules: build
	$(call stage,10000 schedules of nodes)
	@BYZCCL_SCHEDULES=10000 build/tests/node_schedules_test
	$(call stage,2048 ranks as 256 voters)
	@build/tests/voters_test '[2048]'
	$(call stage,20 schedules of the fused kernels)
	@ls build/tests/emulators/ptx_on_cpu/libcudart.so* >/dev/null 2>&1 || { echo 'left out: that takes CUDA 13 and libzstd-dev'; exit 0; }; \
	export LD_LIBRARY_PATH=build/tests/emulators/ptx_on_cpu; \
	build/tests/fused_all_reduce_gpu '[slow-on-ptx]'; \
	for seed in $$(seq 20); do for test in fused_all_reduce fused_mixes; do PTX_SEED=$$seed \
	  build/tests/$${test}_gpu '~[slow-on-ptx]' || { echo "PTX_SEED=$$seed failed"; exit 1; }; done; done

simulate: setup
	$(call stage,Simulated groups with bad ranks)
	@$(CONFIGURE_DEFAULT) >/dev/null
	@$(BIN)/cmake --build build --target simulate
	@build/tests/simulate $(or $(SEEDS),0:1000000000 60)

simulate-losses: setup
	$(call stage,Simulated groups that lose ranks)
	@$(CONFIGURE_DEFAULT) >/dev/null
	@$(BIN)/cmake --build build --target simulate_losses
	@build/tests/simulate_losses $(or $(SEEDS),0:1000000000 60)

battery: package models
	$(call stage,Every fault in every message)
	@$(BIN)/cmake --build build --target fault_matrix_test
	@BYZCCL_STRIKES=1000000 build/tests/fault_matrix_test
	$(call stage,Processes that crash)
	@$(BIN)/python tests/python/support/crashes.py

soak: package
	$(call stage,Small steps with faults)
	@$(BIN)/python tests/python/support/soak.py $(ARGS)
	$(call stage,Random kills of the recovery example)
	@$(BIN)/python tests/python/support/soak.py --kills 200

stalls: build
	$(call stage,Tests with stalled threads)
	@$(BIN)/python tests/python/support/stalls.py $(ARGS) $(BIN)/ctest --test-dir build --output-on-failure -j $(CORES)
	@$(BIN)/python tests/python/support/stalls.py $(ARGS) $(BIN)/python .ci/pytest -q tests/python

fuzz: package
	$(call stage,Build with libFuzzer)
	@.ci/setup clang libclang-rt-dev
	@command -v clang++ >/dev/null || { echo 'libFuzzer needs clang and libclang-rt-dev'; exit 1; }
	@$(BIN)/python -m pip install -q --disable-pip-version-check 'atheris>=2.3'
	@$(CONFIGURE) -G Ninja -S tests/tools/fuzz -B build-fuzz -DCMAKE_CXX_COMPILER=clang++ >/dev/null
	@$(BIN)/cmake --build build-fuzz
	$(call stage,Hostile bytes and text)
	@ls tests/tools/fuzz/corpus | xargs -P $(CORES) -n 1 .ci/fuzz $(FUZZ_SECONDS)

fuzz-quick: FUZZ_SECONDS := 12
fuzz-quick: fuzz

bench: package
	$(call stage,Benchmarks)
	@.ci/setup iproute2
	@$(BIN)/cmake --build build --target byzccl_kernels_bench byzccl_selection_cost byzccl_sketch_rate
	@benchmarks/run $(ARGS)

models:
	$(call stage,Models of protocols)
	@command -v spin >/dev/null || .ci/setup spin
	@PYTHONPATH=tests/tools $(PYTHON3) -m models $(ARGS)

gpu-build: setup
	$(call stage,Kernels for every architecture)
	@$(CONFIGURE) --preset default -B build-archs -DBYZCCL_TORCH=OFF -DBYZCCL_TESTS=OFF \
	  -DBYZCCL_CUDA=ON '-DBYZCCL_CUDA_ARCHITECTURES=80;90;100;120'
	@$(BIN)/cmake --build build-archs --target byzccl_cuda

# Without the setup: on a machine with a GPU there may be nothing to download from.
PYTHON3 = $(shell test -x $(BIN)/python && echo $(BIN)/python || echo python3)
gpu-suite:
	@$(PYTHON3) -m benchmarks.gpu_suite run $(ARGS)

gpu-bundle: setup
	@$(BIN)/python -m benchmarks.gpu_suite bundle $(ARGS)

clean:
	rm -rf build build-wheel build-tidy build-asan build-tsan build-fuzz build-aarch64 build-gpu build-archs build-torch-* \
	  demo-out lab-out
