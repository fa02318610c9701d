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
# nproc would report OMP_NUM_THREADS, which users of torchrun often set to 1.
CORES := $(shell env -u OMP_NUM_THREADS nproc)
ifneq ($(shell command -v ccache),)
export CMAKE_CXX_COMPILER_LAUNCHER ?= ccache
export CMAKE_CUDA_COMPILER_LAUNCHER ?= ccache
# With these, ccache also serves other checkouts, and files that use a precompiled header.
export CCACHE_BASEDIR ?= $(CURDIR)
export CCACHE_NOHASHDIR ?= 1
export CCACHE_SLOPPINESS ?= pch_defines,time_macros
endif
CONFIGURE := $(BIN)/cmake -DCMAKE_MAKE_PROGRAM=$(BIN)/ninja -DPython_EXECUTABLE=$(BIN)/python \
  -DBYZCCL_HIGHWAY=$(or $(BYZCCL_HIGHWAY),ON) \
  $(foreach name,CMAKE_CXX_COMPILER_LAUNCHER CMAKE_CUDA_COMPILER_LAUNCHER,-D$(name)=$($(name)))
GPU := $(wildcard /dev/nvidia[0-9]* /dev/dxg)
# Two presets share build/, and changing between them compiles only what differs. The one for tests
# leaves out what they do not run. BYZCCL_CUDA is AUTO (build CUDA where nvcc is found), ON or OFF.
CONFIGURE_DEFAULT = $(CONFIGURE) --preset default -DBYZCCL_CUDA=$(or $(BYZCCL_CUDA),AUTO)
CONFIGURE_TEST = $(CONFIGURE) --preset test -DBYZCCL_CUDA=$(or $(BYZCCL_CUDA),$(if $(GPU),AUTO,OFF))
BUILD := $(BIN)/cmake --build build --target
EMULATE_GPUS := build/tests/emulators/torch_on_cpu/run
TORCH_CUDA_TARGET := $(if $(GPU),byzccl_python cpp_loop cpp_gpt scenario_player replayed_loop,torch_on_cpu)
# $(call while_building,BUILD,COMMAND) gives BUILD the time in which COMMAND leaves a core idle. The
# build has a process group of its own, so that a failure of COMMAND ends all of it.
while_building = set -m; nice $(1) </dev/null >build/background-$@.log 2>&1 & build=$$!; set +m; \
	trap 'kill -- -$$build 2>/dev/null || true' EXIT; $(2); \
	echo 'Waiting for the build; build/background-$@.log shows its progress.'; \
	wait $$build || { cat build/background-$@.log; exit 1; }; trap - EXIT
# Tests wait a lot, for timeouts and for each other's ranks, so there is one more job than cores.
JOBS := $(shell expr $(CORES) + 1)
CTEST := $(BIN)/ctest --output-on-failure --no-tests=error -j $(JOBS) --test-dir
# Tests for the CPU fork their ranks, which torch does not allow in a process that has used a GPU.
HIDE_GPUS := env CUDA_VISIBLE_DEVICES=
PYTEST_ON_GPUS := $(BIN)/python -m pytest -q --durations=5
PYTEST := $(HIDE_GPUS) $(PYTEST_ON_GPUS)
# With SAMPLE=TEXT, the slow Python tests and those for GPUs run the sample that this text chooses.
SAMPLED = $(if $(SAMPLE),-p sampling --sample $(SAMPLE))
PYTHON_TESTS := $(PYTEST) -n $(JOBS) --maxprocesses 8 --dist loadfile tests/python
# A check that the machine cannot run is left out with a message, but CI must not pass without it.
left_out = { echo 'left out: that takes $(1)'; exit $(if $(filter true,$(CI)),1,0); }
NEED_PTX := ls build/tests/emulators/ptx_on_cpu/libcudart.so* >/dev/null 2>&1 || \
	$(call left_out,CUDA 13 and libzstd-dev)
SUBMAKE = $(MAKE) --no-print-directory -o setup
RELEASED = $(HIDE_GPUS) PATH="$(BIN):$$PATH" $(BIN)/python tests/released/check.py
CXX_FILES = git ls-files --cached --others --exclude-standard '*.h' '*.c' '*.hpp' '*.cpp' '*.cu' '*.cuh'
# Without this flag, clang takes the library of the system's GCC, which may be an older one.
GCC_FOR_CLANG = --gcc-install-dir=$(dir $(shell $(CXX) -print-libgcc-file-name))
TIDY = $(BIN)/clang-tidy --quiet --extra-arg=$(GCC_FOR_CLANG) --extra-arg=-fbracket-depth=1024 \
       --extra-arg=-fconstexpr-steps=100000000 --extra-arg=-Wno-deprecated-declarations \
       --extra-arg=-Wno-unknown-warning-option --extra-arg=-Wno-ignored-gch
# The folder in which .ci/tidy-new remembers the files that have passed.
BYZCCL_TIDY_CACHE ?= build-tidy/passed
TIDY_NEW = $(BIN)/python .ci/tidy-new --passed $(BYZCCL_TIDY_CACHE) $(TIDY_ARGS) $(TIDY)
# gcc's TSan cannot start under more address randomisation than it knows; where the machine lets
# us, it runs without any.
NO_ASLR := $(shell setarch $$(uname -m) -R true 2>/dev/null && echo setarch $$(uname -m) -R)
# Each stage of a run is also a line (start of the run, now, its name), for the table at the end.
STAGES := build/stages.tsv
begin_stage = mkdir -p $(dir $(STAGES)); now=$$(date +%s); \
	printf '%s\t%s\t%s\n' $(BYZCCL_START) $$now '$(1)' >>$(STAGES); \
	printf '\n=== %s  [%d s]\n' '$(1)' $$((now - $(BYZCCL_START)))
stage = @$(begin_stage)
STAGE_TABLE = awk -F '\t' 'NR == FNR { budget[$$2] = $$1; next } $$1 == $(BYZCCL_START) { \
	excess = (name in budget) ? $$2 - at - budget[name] : 0; \
	note = excess > 0 ? "  (" excess " s over its budget)" : ""; \
	if (name) printf "%6d s  %s%s\n", $$2 - at, name, note; at = $$2; name = $$3 }' .ci/budgets.tsv $(STAGES)

# The oldest torch that is supported; the newest is the one that .ci/setup installs.
VERSION := 2.11.0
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
PARTS := slow-test test-torch-cuda whole-build-test install-test \
         ctest-whole nightly-pytest test-torch torch-suite test-integrations test-aarch64 \
         asan-whole tsan-whole schedules simulate source-install-test slurm-test ptx simulate-losses battery \
         soak stalls fuzz tidy gpu-report gpu-oldest

.PHONY: help demo test style ci nightly setup nvcc build package test-build test-package ctest ctest-whole pytest \
        slow-test slow-ctest slow-pytest nightly-pytest released whole-build-test install-test cuda-install-test source-install-test ptx docs lint tidy tidy-new \
        tidy-setup test-torch test-torch-cuda test-torch-quick torch-suite test-integrations test-aarch64 sanitize asan \
        asan-build asan-whole tsan tsan-build tsan-whole schedules simulate simulate-losses battery soak stalls fuzz fuzz-quick \
        slurm-test bench wheel wheel-aarch64 gpu-build gpu-oldest gpu-bundle gpu-report clean

help:
	@echo 'Usual targets'
	@echo '  make demo       train with an attacker, a faulty device and a faulty link; ARGS replaces its --tour'
	@echo '  make test       the rules, the emulated kernels, the collectives, and each feature over real processes'
	@echo '  make build      the library, the PyTorch extension, tests, benchmarks and examples, into build/ and torch_ext/byzccl/'
	@echo '  make docs       the documentation as a site, build/site/index.html; its links are checked'
	@echo '  make lint       ruff, clang-format, codespell, mypy; links and widths of pages'
	@echo '  make ci         make test, lint, docs, clang-tidy, a sample of the slow tests, and a wheel with CUDA'
	@echo '  make nightly    all slow tests, the whole build, the oldest torch, frameworks, Arm, simulations, fuzzing and sanitizers'
	@echo '  make gpu-report builds for the GPU at hand, tests and times byzccl, and writes out/gpu/report.md'
	@echo
	@echo 'More tests'
	@echo '  make slow-test  the other tests that start processes; faults, integrity, attacks and the simulator'
	@echo '  make ctest-whole'
	@echo '                  the C++ tests with all cases of their sweeps, of which make test runs a sample'
	@echo '  make sanitize   quick C++ tests under ASan and UBSan, the parallel ones under TSan'
	@echo '  make stalls     the C++ and Python tests while their threads are stalled at random, to find flaky ones'
	@echo '  make soak       half an hour of small steps with faults, in which nothing may grow'
	@echo
	@echo 'Tests of the protocols'
	@echo '  make simulate   bad ranks in every phase of a collective, on virtual time; SEEDS=5:6 plays one again'
	@echo '  make simulate-losses'
	@echo '                  the same for groups that go on without lost ranks'
	@echo '  make battery    every fault in every message, and real processes that crash amid a collective'
	@echo '  make fuzz       hostile bytes and text by libFuzzer, FUZZ_SECONDS=$(FUZZ_SECONDS) for each of five targets; needs clang'
	@echo
	@echo 'Other versions and platforms'
	@echo '  make test-torch VERSION=$(VERSION)'
	@echo '                  installs and tests beside that torch, in an environment of its own'
	@echo '  make test-integrations'
	@echo '                  tests byzccl.integrations with Lightning, Accelerate and others, from PyPI'
	@echo '  make torch-suite'
	@echo "                  PyTorch's own tests of torch.distributed, on the backend byzccl"
	@echo '  make test-aarch64'
	@echo '                  C++ tests of the core for Arm, cross compiled and run under qemu-user; on Debian'
	@echo
	@echo 'CUDA'
	@echo '  make test-torch-cuda'
	@echo '                  tests/python/gpu on the GPUs, or without any on the emulator; ARGS="-k fsdp" for some'
	@echo '  make ptx        the kernels as nvcc compiled them, on an interpreter of their PTX'
	@echo '  make gpu-build  the kernels for the architectures 80, 90, 100 and 120'
	@echo '  make gpu-oldest compiles for sm_75 with CUDA 12.8, and without Highway'
	@echo '  make gpu-bundle the tests and benchmarks for a GPU host without a compiler, as out/byzccl-gpu.tar.xz'
	@echo
	@echo 'Packages'
	@echo '  make wheel      a manylinux wheel, into out/wheel/; FOR_PYTHON=PATH builds for that Python and its torch'
	@echo '  make wheel-aarch64'
	@echo '                  the same for Arm, built on Debian for x86-64'
	@echo '  make source-install-test'
	@echo '                  installs from a source distribution and from a git URL, and runs an example'
	@echo
	@echo 'Other targets'
	@echo '  make bench      speed against the machine and against peers; ARGS=--quick for a short run'
	@echo '  make setup      only install what all of them need (they do it by themselves)'
	@echo '  make nvcc       install nvcc beside torch, on a machine without a CUDA toolkit'
	@echo '  make clean      remove build folders, demo-out/ and lab-out/'

# The demo runs on the CPU, in the build of `make test`. It builds the CUDA part only to keep an
# existing one current.
demo: BYZCCL_CUDA = $(if $(wildcard torch_ext/byzccl/libbyzccl_torch_cuda.so),AUTO,OFF)
demo: test-package
	$(call stage,Demo)
	@$(BIN)/python -m byzccl demo $(or $(ARGS),--tour)

test: setup
	$(call stage,Build)
	@$(CONFIGURE_TEST)
	@$(BUILD) byzccl_python
	$(call stage,Python tests while the C++ tests build)
	@$(call while_building,$(BUILD) quick_tests,$(PYTHON_TESTS) -m 'not slow and not nightly')
	$(call stage,C++ tests)
	@$(CTEST) build -LE 'ptx|slow|nightly' -j $$(($(CORES) + 3))
	$(call stage,Earlier releases)
	@$(RELEASED) --only python
	$(call stage,make test passed)
	@$(STAGE_TABLE)

# The tests of the same build that `make test` leaves out.
slow-test: setup
	$(call stage,Slow Python tests while the slow C++ tests build)
	@$(CONFIGURE_TEST)
	@$(BUILD) byzccl_python cpp_loop cpp_gpt scenario_player
	@$(call while_building,$(BUILD) all,$(PYTHON_TESTS) -m slow $(SAMPLED))
	@$(SUBMAKE) -o test-build slow-ctest
	$(call stage,C++ archives of earlier releases)
	@$(RELEASED) --only cpp

style: setup
	$(call stage,Style and docs)
	@$(CONFIGURE_TEST)
	@$(BUILD) byzccl_python
	@$(call while_building,$(BUILD) $(TORCH_CUDA_TARGET),$(SUBMAKE) -o test-package stage= lint docs)

# Tests often leave a core idle, so clang-tidy runs in their background.
ci: SAMPLE = $(shell git rev-parse --short=8 HEAD)
ci: test tidy-setup
	@$(call while_building,$(SUBMAKE) -o tidy-setup stage= tidy-new,\
	  $(SUBMAKE) style slow-test test-torch-cuda cuda-install-test SAMPLE=$(SAMPLE); \
	  $(call begin_stage,clang-tidy))
	$(call stage,make ci passed)
	@$(STAGE_TABLE)

test-torch:
	$(call stage,Python tests beside torch $(VERSION))
	@$(HIDE_GPUS) .ci/test-torch $(VERSION) $(TESTS)

test-torch-quick:
	$(call stage,Some Python tests beside torch $(VERSION))
	@$(HIDE_GPUS) .ci/test-torch $(VERSION) $(QUICK_TESTS)
	$(call stage,make test-torch-quick passed)
	@$(STAGE_TABLE)

# On GPUs the tests run one at a time, because each may take all of them.
test-torch-cuda: setup
	$(call stage,Build for torch with CUDA tensors)
	@$(CONFIGURE_TEST)
	@$(BUILD) $(TORCH_CUDA_TARGET)
	$(call stage,Python tests with CUDA tensors)
	@BYZCCL_REQUIRE_GPU=1 $(if $(GPU),,$(EMULATE_GPUS)) $(PYTEST_ON_GPUS) \
	  $(if $(GPU),,-n $(CORES) --maxprocesses 8) tests/python/gpu $(SAMPLED) $(ARGS)

# PyTorch's own tests of torch.distributed, on the backend "byzccl".
torch-suite: test-package
	$(call stage,PyTorch's tests of torch.distributed)
	@cd tests/python/support && $(HIDE_GPUS) $(BIN)/python torch_backend.py >/dev/null

test-integrations: setup
	$(call stage,Frameworks)
	@$(HIDE_GPUS) .ci/test-integrations $(TESTS)

# Other seeds every night. Each part has a make of its own, because parts need different presets.
nightly: SEEDS = $(shell day=$$(($$(date +%s) / 86400)); echo $${day}000000:$${day}200000)
nightly: FUZZ_SECONDS := 900
nightly: setup
	@for part in $(PARTS); do $(SUBMAKE) $$part SEEDS=$(SEEDS) FUZZ_SECONDS=$(FUZZ_SECONDS); done
	$(call stage,make nightly passed)
	@$(STAGE_TABLE)

setup:
	$(call stage,Setup)
	@.ci/setup

# For a machine without a CUDA toolkit. Torch pins the version.
nvcc: setup
	@$(BIN)/python -m pip install -q --disable-pip-version-check torch 'cuda-toolkit[nvcc,cccl,crt,nvvm]'

build: setup
	$(call stage,Build)
	@$(CONFIGURE_DEFAULT)
	@$(BUILD) all

# Everything that Python needs, without the C++ tests.
package: setup
	$(call stage,Build)
	@$(CONFIGURE_DEFAULT) -DBYZCCL_TESTS=AUTO
	@$(BUILD) byzccl_python

test-package: setup
	$(call stage,Build)
	@$(CONFIGURE_TEST) -DBYZCCL_TESTS=AUTO
	@$(BUILD) byzccl_python

test-build: setup
	$(call stage,Build)
	@$(CONFIGURE_TEST)
	@$(BUILD) all

ctest: test-build
	$(call stage,C++ tests)
	@$(CTEST) build -LE 'ptx|nightly'

slow-ctest: test-build
	$(call stage,Slow C++ tests)
	@$(CTEST) build -L slow -LE nightly -j $$(($(CORES) + 3))

# The sweeps over sizes, dtypes and seeds in full, on the best instruction set of this machine.
ctest-whole: build
	$(call stage,All cases of the C++ tests)
	@BYZCCL_ALL_CASES=1 $(CTEST) build -LE ptx

pytest: test-package
	$(call stage,Python tests)
	@$(PYTHON_TESTS) -m 'not slow and not nightly'

slow-pytest: test-package
	$(call stage,Slow Python tests)
	@$(BUILD) cpp_loop cpp_gpt scenario_player
	@$(PYTHON_TESTS) -m slow

nightly-pytest: test-package
	$(call stage,Nightly Python tests)
	@PROMETHEUS=yes .ci/setup
	@$(PYTHON_TESTS) -m nightly

# The stored files of earlier releases, and the public names of the last.
released: test-package
	$(call stage,Earlier releases)
	@$(BUILD) cpp_loop
	@$(RELEASED) $(ARGS)

# What `make test` leaves out of its build, and the tests whose results depend on that.
whole-build-test: build
	$(call stage,Instruction sets and CUDA libraries; benchmarks and examples)
	@grep -q 'libbyzccl_cuda\.so' build/build.ninja || $(call left_out,nvcc for the CUDA libraries)
	@$(CTEST) build -L 'instruction_sets|gpu|benchmarks|extra'
	@$(PYTEST) tests/python/collectives/test_on_cuda.py tests/python/doctor/test_command_line.py

ptx: build
	$(call stage,Kernels on the PTX interpreter)
	@$(NEED_PTX); $(CTEST) build -L ptx

# The library as others get it: installed for CMake projects, and as a wheel.
install-test: build
	$(call stage,Installed library and wheel)
	@$(PYTEST) -n 2 --dist loadfile tests/install

# The main cases of the last two targets. The kernels are hardly optimized, which halves their build.
cuda-install-test: setup
	$(call stage,Build with CUDA)
	@$(CONFIGURE_TEST) -DBYZCCL_CUDA=AUTO -DBYZCCL_QUICK_NVCC=ON -DBYZCCL_BENCHMARKS=ON
	@grep -q 'libbyzccl_cuda\.so' build/build.ninja || $(call left_out,nvcc for the CUDA libraries); \
	$(BUILD) byzccl_python byzccl_gpu_bench byzccl_all_reduce_perf
	$(call stage,Installed library and wheel)
	@$(PYTEST) -n 2 --dist loadfile tests/python/collectives/test_on_cuda.py tests/install/test_wheel.py \
	  tests/install/test_cmake.py::test_a_stranger_builds_and_runs

source-install-test: package
	$(call stage,Installs from a source distribution and from git)
	@$(PYTEST) tests/install/from_sources.py

slurm-test: build
	$(call stage,Programs under Slurm)
	@.ci/setup slurmctld slurmd slurm-client iproute2 openmpi-bin mpich
	@$(BUILD) torch_on_cpu
	@$(PYTEST) tests/install/under_slurm*.py

docs: test-package
	$(call stage,Docs)
	@$(BIN)/python -m pip install -q --disable-pip-version-check -r docs/requirements.txt
	@NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict  # --quiet would disable --strict.

lint: setup
	$(call stage,Style)
	@$(BIN)/ruff check
	@$(BIN)/ruff format --check
	@$(CXX_FILES) | xargs -r $(BIN)/clang-format --dry-run -Werror
	@$(BIN)/python -m codespell_lib
	@$(BIN)/mypy
	@$(BIN)/python -m pytest -q --noconftest tests/python/docs/test_docs_text.py

tidy-setup: setup
	@$(BIN)/python -m pip install -q --disable-pip-version-check clang-tidy==23.1.8

# Each file is checked alone, which also finds missing includes and unused declarations.
tidy: tidy-setup
	$(call stage,clang-tidy)
	@$(CONFIGURE_DEFAULT) -B build-tidy -DBYZCCL_UNITY=OFF >/dev/null
	@git ls-files 'csrc/*.cpp' | grep -vE 'c_api|device/cuda|transport/nccl' | \
	  xargs -r -P $(CORES) -n 1 $(TIDY) -p build-tidy
	@$(TIDY_NEW)

tidy-new: tidy-setup
	$(call stage,clang-tidy on new code)
	@$(CONFIGURE_DEFAULT) -B build-tidy -DBYZCCL_UNITY=ON >/dev/null
	@$(TIDY_NEW)

wheel: setup
	$(call stage,Wheel)
	@.ci/wheel out/wheel

wheel-aarch64: package
	$(call stage,Wheel for aarch64)
	@.ci/wheel-aarch64
	@ls out/wheel

sanitize: asan-build
	@$(call while_building,$(SUBMAKE) stage= tsan-build,\
	  $(SUBMAKE) -o asan-build asan; $(call begin_stage,Build with TSan))
	@$(SUBMAKE) -o tsan-build tsan

# The quick sets leave out the slow test files of tests/SelectTests.cmake.
QUICK := ON
asan-whole tsan-whole: QUICK := OFF
asan-whole: asan
tsan-whole: tsan

asan-build: setup
	$(call stage,Build with ASan and UBSan)
	@$(CONFIGURE) --preset asan -DBYZCCL_QUICK_TESTS=$(QUICK)
	@$(BIN)/cmake --build build-asan

asan: asan-build
	$(call stage,C++ tests under ASan and UBSan)
	@$(CTEST) build-asan -j $(CORES)

tsan-build: setup
	$(call stage,Build with TSan)
	@$(CONFIGURE) --preset tsan -DBYZCCL_QUICK_TESTS=$(QUICK)
	@$(BIN)/cmake --build build-tsan

tsan: tsan-build
	$(call stage,C++ tests under TSan)
	@$(NO_ASLR) $(CTEST) build-tsan -j $(CORES)

test-aarch64: setup
	$(call stage,C++ tests for aarch64)
	@.ci/setup-aarch64
	@$(CONFIGURE) --preset aarch64
	@$(BIN)/cmake --build build-aarch64
	@BYZCCL_ALL_CASES=1 $(CTEST) build-aarch64

schedules: build
	$(call stage,10000 schedules of nodes)
	@BYZCCL_SCHEDULES=10000 build/tests/slow_cpp_tests -# '[#node_schedules_test]'
	$(call stage,2048 ranks as 256 voters)
	@build/tests/cpp_tests '[2048]'
	$(call stage,Message rounds of each system)
	@$(HIDE_GPUS) $(BIN)/python -m benchmarks systems
	$(call stage,20 schedules of the fused kernels)
	@$(NEED_PTX); \
	BYZCCL_ALL_CASES=1 LD_LIBRARY_PATH=build/tests/emulators/ptx_on_cpu \
	  build/tests/cuda/gpu/gpu_tests '[slow-on-ptx]'; \
	for seed in $$(seq 20); do echo "PTX_SEED=$$seed"; \
	  PTX_SEED=$$seed $(CTEST) build -R 'fused_(all_reduce|mixes)_ptx'; done

simulate: setup
	$(call stage,Simulated groups with bad ranks)
	@$(CONFIGURE_TEST) >/dev/null
	@$(BUILD) simulate
	@build/tests/simulate $(or $(SEEDS),0:1000000000 60)

simulate-losses: setup
	$(call stage,Simulated groups that lose ranks)
	@$(CONFIGURE_TEST) >/dev/null
	@$(BUILD) simulate_losses
	@build/tests/simulate_losses $(or $(SEEDS),0:1000000000 60)

battery: test-package
	$(call stage,Every fault in every message)
	@$(BUILD) simulator_tests
	@BYZCCL_ALL_CASES=1 BYZCCL_STRIKES=1000000 build/tests/simulator_tests -# '[#fault_matrix_test]'
	$(call stage,Processes that crash)
	@$(HIDE_GPUS) $(BIN)/python tests/python/support/crashes.py

soak: test-package
	$(call stage,Small steps with faults)
	@$(HIDE_GPUS) $(BIN)/python tests/python/support/soak.py $(ARGS)
	$(call stage,Random kills of the recovery example)
	@$(HIDE_GPUS) $(BIN)/python tests/python/support/soak.py --kills 200

stalls: test-build
	$(call stage,Tests with stalled threads)
	@$(BIN)/python tests/python/support/stalls.py $(ARGS) $(CTEST) build -LE 'ptx|nightly'
	@$(BIN)/python tests/python/support/stalls.py $(ARGS) $(PYTHON_TESTS)

fuzz: test-package
	$(call stage,Build with libFuzzer)
	@.ci/setup clang-22 libclang-rt-22-dev
	@command -v clang++-22 >/dev/null || { echo 'libFuzzer needs clang-22 and libclang-rt-22-dev'; exit 1; }
	@$(BIN)/python -m pip install -q --disable-pip-version-check 'atheris>=2.3'
	@$(CONFIGURE) -G Ninja -S tests/tools/fuzz -B build-fuzz -DCMAKE_CXX_COMPILER=clang++-22 \
	  -DCMAKE_CXX_FLAGS=$(GCC_FOR_CLANG) >/dev/null
	@$(BIN)/cmake --build build-fuzz
	$(call stage,Hostile bytes and text)
	@ls tests/tools/fuzz/corpus | xargs -P $(CORES) -n 1 .ci/fuzz $(FUZZ_SECONDS)

fuzz-quick: FUZZ_SECONDS := 12
fuzz-quick: fuzz

bench: package
	$(call stage,Benchmarks)
	@.ci/setup iproute2
	@$(BUILD) byzccl_kernels_bench
	@$(HIDE_GPUS) $(BIN)/python -m benchmarks $(ARGS)

gpu-build: setup
	$(call stage,Kernels for every architecture)
	@$(CONFIGURE) --preset default -B build-archs -DBYZCCL_TORCH=OFF -DBYZCCL_TESTS=OFF \
	  -DBYZCCL_CUDA=ON '-DBYZCCL_CUDA_ARCHITECTURES=80;90;100;120'
	@$(BIN)/cmake --build build-archs --target byzccl_cuda

gpu-oldest:
	$(call stage,The oldest GPU and CUDA)
	@.ci/build-oldest $(ARGS)

# It is for the GPUs of TORCH_CUDA_ARCH_LIST, else for those that are present, else for sm_90.
gpu-bundle: setup
	$(call stage,Bundle for a GPU host)
	@$(BIN)/python -m benchmarks.gpu_suite.bundle out/byzccl-gpu

# ARGS names other parts of the suite.
ifneq ($(GPU),)
gpu-report: gpu-bundle
	@$(or $(FOR_PYTHON),$(BIN)/python) out/byzccl-gpu --out out/gpu $(ARGS)
else
gpu-report: setup
	$(call stage,Build for the emulator)
	@$(CONFIGURE_TEST) -DBYZCCL_BENCHMARKS=ON
	@$(BUILD) torch_on_cpu cuda_tests gpu_bench_on_cpu all_reduce_perf_on_cpu
	@$(BIN)/python -m benchmarks.gpu_suite --emulator build --out out/gpu $(ARGS)
endif

clean:
	rm -rf build build-wheel build-tidy build-asan build-tsan build-fuzz build-aarch64 build-gpu build-archs build-oldest build-torch-* \
	  demo-out lab-out
